"""Rules about state inside of a host, looked at after each step and at the end of a run.

The other rules (invariants.py) are about what hosts say and do. State may be wrong for long before
anything comes of that, and in a run nothing may: a commit index that is behind, a table that forgets to let
go. So whatever two parts of a host both know is compared here as soon as either changes.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Final, cast

from multiraft.engine.groups.group import Group
from multiraft.engine.raft.core import RaftRole
from multiraft.engine.raft.leader_reads import _holds_lease
from multiraft.interfaces import GroupLog
from multiraft.testing.simulator.world import Violation
from multiraft.types import Entry, GroupId, Index

if TYPE_CHECKING:
    from multiraft.engine.liveness.sessions import Attachment
    from tests.sim.host import SimHost
    from tests.sim.invariants import GroupHistory
    from tests.sim.journal import LogModel


TOLD_TIMEOUTS: Final = 4
"""Election timeouts after which what a leader said has arrived, or its session is over."""

KEPT_FOR_A_WHILE = ("_removals._leaving", "_removals._to_tell")
"""Tables of which entries go by themselves, some election timeouts later."""


def log_is_what_was_written(where: str, log: GroupLog, model: LogModel) -> None:
    """A `GroupLog` says the same before and after a restart, and whatever the collector moved meanwhile."""
    if model.described() != model.of(log).described():
        raise Violation(f"{where}: the log says {model.of(log).described()}, written was {model.described()}")
    if model.changes and log.changed_at() < model.changes[-1]:
        raise Violation(
            f"{where}: a change of members is at {model.changes[-1]}, and the log knows of none above "
            f"{log.changed_at()}"
        )


def changes_are_known_to_be_committed(where: str, model: LogModel) -> None:
    """docs/invariants.md: whoever has a change of members on disk has the one before as committed there.

    Else it could stand under a configuration two changes old after a restart.
    """
    if len(model.changes) > 1 and max(model.hard.commit, model.point[0]) < model.changes[-2]:
        raise Violation(
            f"{where}: changes of members are on disk at {model.changes}; committed is {model.hard.commit}"
        )


def commit_is_on_disk(where: str, model: LogModel) -> None:
    """docs/invariants.md: whoever starts with a commit index has that entry."""
    if model.hard.commit > model.last:
        raise Violation(
            f"{where}: committed is {model.hard.commit}, and the log on disk ends at {model.last}"
        )


def stable_is_on_disk(host: SimHost, group: Group, stable: Index) -> None:
    """§3.8: what a core takes for durable is, and it is the very entry."""
    model = host.journal.durable.get(group.id)
    log = group.raft.log
    if model is None or log.unstable.snapshot is not None or stable < log.first_index:
        return
    if model.base <= stable and model.term(stable) != log.term(stable):
        raise Violation(
            f"{host.name}: group {group.id} takes ({stable}, {log.term(stable)}) for durable; on disk is "
            f"term {model.term(stable)} there, and the log ends at {model.last}"
        )


def applied_is_on_disk(host: SimHost, group: GroupId, entry: Entry) -> None:
    """docs/invariants.md: a state machine that is durable must not be ahead of its log."""
    model = host.journal.durable.get(group)
    if model is not None and model.base < entry.index and model.term(entry.index) != entry.term:
        raise Violation(
            f"{host.name}: group {group} applies ({entry.index}, {entry.term}); on disk its log ends at "
            f"{model.last}"
        )


def the_snapshot_is_there(host: SimHost, group: Group) -> None:
    """What a group would send to members that need it, and may stand on after a restart, is not deleted."""
    file = group.snapshot_file
    if file is not None and not host.disk_failing and not host.files.exists(file.path):
        raise Violation(f"{host.name}: the snapshot of group {group.id} at {file.snapshot.index} is gone")


def snapshots_are_known(host: SimHost, group: Group) -> None:
    """What a group takes for its newest snapshot is no older than what its log stands on."""
    scheduler, point = host.scheduler, group.log.snapshot_point.index
    assert scheduler is not None
    installing = group.restoring or group in scheduler._installer.installing
    if group.snapshot_index < point and not installing and not scheduler._calls:
        raise Violation(
            f"{host.name}: group {group.id} has a snapshot at {point}, and knows of {group.snapshot_index}"
        )


def nothing_disturbs_an_install(host: SimHost, group: Group) -> None:
    """Received files stay until they are installed. Meanwhile nothing waits for the state that goes."""
    scheduler = host.scheduler
    assert scheduler is not None
    if not host.disk_failing:
        for path in (each.path for each in scheduler._snapshots.files.pinned.get(group, ())):
            if not host.files.exists(path):
                raise Violation(f"{host.name}: group {group.id} is to install {path}, which is gone")
    # A split or merge sets `restoring` too. Until it and the entries behind it are applied, the snapshot
    # waits in `on_drained`, and the state is not being replaced yet.
    replacing = group.restoring and group in scheduler._installer.installing and group.on_drained is None
    if replacing and group.apply_queue:
        raise Violation(f"{host.name}: entries of group {group.id} wait while its state is replaced")


def who_rests_has_told_all(host: SimHost, group: Group, history: GroupHistory) -> None:
    """docs/liveness.md: a leader rests when all who are attached know its commit index, or will soon."""
    raft = group.raft
    committed = raft.committed
    for member, progress in raft.progress.items():
        place = history.places.get(member)
        if place is None or place.scheduler is None:
            continue
        there = place.scheduler.groups.get(group.id)
        if there is None or there.member_id != member or there.raft.committed >= committed:
            continue
        attachment = cast("Attachment | None", progress.attachment)
        if attachment is None or attachment.session.over or not place.serves:
            continue
        # A session has the longer of the two hosts' election timeouts, and a beat must go unanswered first.
        if group.host.ticks - group.state_since >= 2 * attachment.session.patience_ticks:
            raise Violation(
                f"{host.name}: the leader of group {group.id} rests at commit {committed}, and {member} "
                f"knows of {there.raft.committed}"
            )


def who_hands_over_has_no_lease(host: SimHost, group: Group, history: GroupHistory) -> None:
    """§6.4.1: whoever was ordered to stand is refused by nobody, in that term or later."""
    raft = group.raft
    if raft.role is RaftRole.LEADER and raft.term in history.handed_over and _holds_lease(raft):
        raise Violation(
            f"{host.name}: the leader of group {group.id} has ordered somebody to stand in term {raft.term}: "
            "it counts on its lease"
        )


def books_are_true(host: SimHost) -> None:
    """docs/liveness.md: who stands in the books of a session is attached to it, and counts.

    Sessions overlap: an old one is wound up while groups are attached in the next one.
    """
    assert host.scheduler is not None
    for session in host.scheduler._attachments.sessions():
        for group in session.followed.values():
            if group.attached_to is not session and not session.over:
                raise Violation(f"{host.name}: group {group.id} is in a book of followers, and not attached")
        for attachment in session.led.values():
            progress = attachment.progress
            if progress is not None and progress.attachment is not attachment:
                where = f"{host.name}: group {attachment.group.id}"
                raise Violation(f"{where} has the word of {attachment.member}, and does not count on it")


def leaders_know_what_others_have(host: SimHost, group: Group, history: GroupHistory) -> None:
    """Figure 3.1: matchIndex is the highest entry *known* to be replicated on a server."""
    raft = group.raft
    if raft.role is not RaftRole.LEADER:
        return
    for member, progress in raft.progress.items():
        place = history.places.get(member)
        if place is None or place.lost is not None or not progress.match:
            continue
        there = place.scheduler.groups.get(group.id) if place.scheduler is not None else None
        model = place.journal.durable.get(group.id)
        if there is None or there.member_id != member or model is None or progress.match < model.base:
            continue
        if there.raft.term > raft.term:  # a later leader may have replaced what it acknowledged
            continue
        if model.term(progress.match) != raft.log.term_or_zero(progress.match) != 0:
            raise Violation(
                f"{host.name}: the leader of group {group.id} believes that {member} has its log up to "
                f"{progress.match}; it has {model.base} to {model.last}"
            )


def nothing_is_left_over(host: SimHost) -> None:
    """At rest nobody owes anything: no room is taken, and nothing remembers a group that is gone.

    What is not given back adds up, until a host refuses everything. Calls may still wait on a network that
    loses single frames; their host is passed over.
    """
    scheduler = host.scheduler
    assert scheduler is not None
    if any(call.host is host for call in host.cluster.clients.pending.values()):
        return
    for group in scheduler.groups.values():
        if group.failed is None and (group.proposals.held_bytes or group.proposals.carried_bytes):
            table = group.proposals
            raise Violation(
                f"{host.name}: group {group.id} at rest holds room for {table.held_bytes} bytes of its own "
                f"and {table.carried_bytes} of others"
            )
        # A leader that was removed while it was cut off keeps what it could not commit: nobody asks it again.
        if group.failed is None and group.removed is None and group.raft.uncommitted_bytes:
            raise Violation(
                f"{host.name}: group {group.id} counts {group.raft.uncommitted_bytes} uncommitted"
            )
    if scheduler.budget.used:
        raise Violation(f"{host.name} at rest takes {scheduler.budget.used} bytes for uncommitted")
    for name, held in _tables(scheduler):
        for each in held:
            parts = each if isinstance(each, tuple) else (each,)
            for group in parts:
                if isinstance(group, Group) and scheduler.groups.get(group.id) is not group:
                    raise Violation(f"{host.name}: {name} remembers {group}, which is not here any more")


def _attributes(part: object) -> dict[str, object]:
    """As `vars`, also for compiled classes. Empty for a class with slots."""
    kind = type(part)
    if hasattr(part, "__dict__") or hasattr(kind, "__slots__"):
        return getattr(part, "__dict__", {})
    return {name: getattr(part, name) for name, _ in inspect.getmembers(kind, inspect.isgetsetdescriptor)}


def _tables(scheduler: object) -> Iterator[tuple[str, Iterable[object]]]:
    """Every collection in the parts of a scheduler, by name."""
    for part, value in sorted(_attributes(scheduler).items()):
        if not type(value).__module__.startswith("multiraft."):
            continue
        for name, held in sorted(_attributes(value).items()):
            if f"{part}.{name}" in KEPT_FOR_A_WHILE:
                continue
            if isinstance(held, (dict, set, list)):
                yield f"{part}.{name}", [*held]
                if isinstance(held, dict):
                    yield f"{part}.{name}", [*held.values()]
