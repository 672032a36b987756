"""How several hosts begin groups together: only when each of them has said that it may be.

A list of addresses says nothing of what is at them. One of the hosts may carry the group already, alone
or with others; it may have been told of other hosts; and this host itself may be one that lost its folder
and is still a member there. If a majority began all the same, there would be a second group under the same
name, which knows nothing of what the first one has acknowledged. So a host that wants to begin asks all
others first. Each says what it has, what it was told, and whether it has ever heard this host's member.
docs/invariants.md argues why that is enough.

Nothing here is remembered, so a host that restarts in the middle asks again.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Any, Final, cast

import attrs
import cbor2

from multiraft import cbor
from multiraft.engine.environment import Departed
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.members import Membership
from multiraft.engine.groups.meta import GroupMeta
from multiraft.errors import ConfigError
from multiraft.logs import get_logger
from multiraft.messages import Hello
from multiraft.types import DIRECTORY, GroupId, KeyRange, MemberId, Role

log = get_logger("multiraft")

TOPIC: Final = "founding"

GROUPS_ASKED_MAX: Final = 1024
"""Groups in one question; more are begun part by part."""

NOBODY: Final[Mapping[str, str]] = MappingProxyType({})

TOLD_MAX: Final = 1024
"""Hosts remembered that were logged already."""


@attrs.frozen
class Plan:
    """What a host was told to begin. `notes`: what else must be the same on all of them, by name."""

    membership: Membership
    notes: Mapping[str, str] = attrs.field(factory=dict)

    @property
    def addresses(self) -> list[str]:
        return sorted(member.address for member in self.membership.members.values())

    def row(self) -> list[Any]:
        members = [[m.id, m.address, m.role.value] for _, m in sorted(self.membership.members.items())]
        return [members, dict(self.notes)]


@attrs.frozen
class Here:
    """A group that a host carries, as told to one that wants to begin it."""

    generation: int
    member: MemberId
    """The id of the member at the asking host's address; 0: there is none."""
    known: bool
    """That member was heard before, from another data folder than the one of the host that asks."""


@attrs.frozen
class Told:
    """What one host answered."""

    plan: list[Any] | None
    here: Mapping[GroupId, Here]
    elsewhere: Sequence[str]
    """The addresses of the members of the first group that has none at the asking host's address."""

    @staticmethod
    def decode(body: bytes) -> Told | None:
        try:
            plan, rows, elsewhere = cast("list[Any]", cbor.loads(body))
            here = {
                int(group): Here(int(gen), int(member), bool(known)) for group, gen, member, known in rows
            }
            if plan is not None:
                members, notes = plan
                plan = [[[int(i), str(address), str(role)] for i, address, role in members], dict(notes)]
            return Told(plan, here, [str(each) for each in elsewhere])
        except (cbor2.CBORDecodeError, TypeError, ValueError):
            return None


@attrs.define(eq=False, slots=False)
class Founding:
    """What this host was told to begin, and what it answers others that want to."""

    _groups: Mapping[GroupId, Group]
    _merged: Container[GroupId]
    """Groups that were taken into others here."""
    _departed: Departed
    """Members that were here once."""
    _logged: set[tuple[int, str]] = attrs.Factory(set)
    plan: Plan | None = None
    own: MemberId = 0
    """This host's member in `plan`."""

    def respond(self, peer: Hello, body: bytes) -> bytes | None:
        """What is here of the groups that `peer` wants to begin."""
        try:
            asked = [int(group) for group in cast("list[Any]", cbor.loads(body))[:GROUPS_ASKED_MAX]]
        except (cbor2.CBORDecodeError, TypeError, ValueError):
            return None
        rows: list[tuple[int, int, int, bool]] = []
        elsewhere: list[str] = []
        # Where there is a directory all groups were begun, and one that is not here has moved.
        is_over = DIRECTORY in self._groups or any(
            group_id in self._merged or (group_id, self.own) in self._departed for group_id in asked
        )
        for group_id in asked:
            group = self._groups.get(group_id)
            if group is None or not group.membership.members:
                continue  # the group is not here, or its member joins and knows nothing yet
            present = [m for m in group.membership.members.values() if m.role is not Role.REMOVED]
            member = next((m.id for m in present if m.address == peer.address), 0)
            known = member in group.meta.hosts
            rows.append((group_id, group.generation, member, known))
            if not member:
                elsewhere = elsewhere or sorted(each.address for each in present)
                self._name(peer, group, "not a member. It can join instead")
            elif known:
                self._name(peer, group, f"member {member}, which has lost its Raft state")
        return cbor2.dumps([None if self.plan is None or is_over else self.plan.row(), rows, elsewhere])

    def _name(self, peer: Hello, group: Group, what: str) -> None:
        """Log on this host, too, what is wrong with a host that wants to begin a group that is here."""
        text = f"the host at {peer.address} tried to bootstrap this group, and is {what}"
        group.warn(("founding", peer.host_id), text)
        if (peer.host_id, what) not in self._logged and len(self._logged) < TOLD_MAX:
            self._logged.add((peer.host_id, what))
            log.warning("another host tried to bootstrap an existing group", group=group.id, reason=text)


Beginning = tuple[Membership | None, GroupMeta]
"""What `Registry.create_groups` takes."""

ALL_KEYS: Final[Mapping[GroupId, KeyRange]] = MappingProxyType({})
"""None of the groups is for certain keys."""


def with_keys(beginning: Beginning, key_range: KeyRange | None) -> Beginning:
    """`beginning` of a group that has these keys. A member that joins learns them from the others."""
    membership, meta = beginning
    if key_range is None or membership is None:
        return beginning
    return attrs.evolve(membership, key_range=key_range), meta


@attrs.frozen
class Verdict:
    """Which groups to begin now, and in words why not the others."""

    begin: Mapping[GroupId, Beginning]
    waits: Sequence[str]


def judge(
    own: MemberId,
    plan: Plan,
    groups: Iterable[GroupId],
    answers: Mapping[str, Told | None],
    refused: Mapping[str, str] = NOBODY,
) -> Verdict:
    """What the answers of all others allow. `answers` has an item for each; None: it did not answer;
    `refused` says why, where that is known.

    Raises:
        ConfigError: Another host carries some of the groups with another note. Names the note.
    """
    begin: dict[GroupId, Beginning] = {}
    waits: dict[str, None] = {}
    for group in groups:
        found = _judge_one(own, plan, group, answers, refused)
        if isinstance(found, str):
            waits[found] = None
        else:
            begin[group] = found
    return Verdict(begin, list(waits))


def _judge_one(
    own: MemberId,
    plan: Plan,
    group: GroupId,
    answers: Mapping[str, Told | None],
    refused: Mapping[str, str],
) -> Beginning | str:
    """How to begin one group, or why not to."""
    here = {address: told.here[group] for address, told in answers.items() if told and group in told.here}
    for address, found in here.items():
        _check_notes(address, plan, answers[address])
        if found.known:
            proof = f"the host at {address} knows it by another data directory"
            return plan.membership, GroupMeta(found.member, found.generation, forgotten=proof)
    for address, told in answers.items():
        if told is None:
            return refused.get(address) or f"{address} does not answer"
        if address not in here:
            if reason := _differs(plan, told):
                return f"{address} {reason}"
        elif not here[address].member:
            return (
                f"{address} has the groups already, with members at {', '.join(told.elsewhere)}: this host "
                "is not a member and must join instead"
            )
    generations = {found.generation for found in here.values()}
    if len(generations) > 1:
        return (
            f"{' and '.join(here)} have the groups at different generations: they are not the same any more"
        )
    own_generation = plan.membership.generation()
    if generations <= {own_generation} and {found.member for found in here.values()} <= {own}:
        return plan.membership, GroupMeta(own, own_generation)
    # The group began with another list than the present one. So this member starts blank, and learns
    # everything from its leader.
    found = next(iter(here.values()))
    return None, GroupMeta(found.member, found.generation)


def _differs(plan: Plan, told: Told) -> str:
    """Why a host cannot begin the same groups with us. Empty: it can."""
    if told.plan is None:
        return "is not configured to bootstrap these groups, or they have changed since; join it instead"
    members, notes = told.plan
    if members != plan.row()[0]:
        theirs, ours = sorted(str(row[1]) for row in members), plan.addresses
        if theirs == ours:
            return "is configured with the same hosts but other member ids or roles"
        return f"is configured with other hosts ({', '.join(theirs)}) than this one ({', '.join(ours)})"
    return next(
        (f"is configured with other {name}" for name in plan.notes if notes.get(name) != plan.notes[name]), ""
    )


def _check_notes(address: str, plan: Plan, told: Told | None) -> None:
    """Raises: ConfigError when a host that has the groups was told something else."""
    notes = told.plan[1] if told and told.plan else {}
    for name, value in plan.notes.items():
        if notes.get(name, value) != value:
            raise ConfigError(name, f"the host at {address}, which has the groups already, has other {name}")
