"""Planted bugs that give right answers at far too high a cost, and those that delete a file too soon."""

from multiraft.engine.liveness.quiescence import Quiescence
from multiraft.engine.raft.core import RaftRole
from multiraft.engine.scheduler.scheduler import Scheduler
from multiraft.engine.snapshots import budget
from multiraft.engine.snapshots.lacking import LackedEntries
from multiraft.engine.snapshots.lines import Lines
from multiraft.engine.snapshots.send import SnapshotSender
from multiraft.engine.snapshots.shrink import LogShrinker
from multiraft.engine.snapshots.spare import SpareFiles
from tests.sim.mutants import FOCUS, planted, replaced
from tests.sim.plan import OUTAGES

GIB = 1 << 30

_CALM = {"change_every_s": 0.0, "split_every_s": 0.0, "merge_every_s": 0.0, "hosts": 3, "lossy": False}
_QUIET_GROUPS = OUTAGES | _CALM | {"durable": "lazy", "state_sizes": (GIB, 300, GIB)}
_QUIET_GROUPS["faults"] = ("outage", "outage", "transfer")
_MANY_TRANSFERS = _CALM | {
    "durable": "lazy",
    "state_sizes": (GIB,),
    "groups": 24,
    "faults": ("outage",),
    "operation_every_s": 0.02,
    "burst": 10,
    "reads_percent": 10,
    "snapshot_interval_entries": 7,
    "snapshot_keep_entries": 0,
    "restless": False,
    "max_snapshots": 1,
}
_CRASHES = _MANY_TRANSFERS | {"groups": 3, "faults": ("crash", "campaign"), "fault_every_s": 0.4}

CASES = {
    "nothing_is_kept_for_absent_members": (_QUIET_GROUPS, "gets a snapshot"),
    "only_leaders_keep_what_others_lack": (_QUIET_GROUPS, "gets a snapshot"),
    "large_states_are_written_for_little_log": (
        _CALM | {"durable": "memory", "state_sizes": (GIB,), "tiny_budget": 16 << 10},
        "has written snapshots",
    ),
    "every_entry_is_worth_a_snapshot": (
        _CALM | {"durable": "lazy", "tiny_budget": 16 << 10, "groups": 9, "burst": 1, "payload_bytes": 8},
        "has written snapshots",
    ),
    "all_transfers_start_at_once": (_MANY_TRANSFERS, "files of"),
    "transfers_take_all_free_space": (
        _MANY_TRANSFERS | {"groups": 9, "free_bytes": 7 * GIB // 2, "max_snapshots": 0},
        "files of",
    ),
    "files_stay_after_their_transfer": (_CRASHES, "files left over"),
    "files_stay_after_a_crash": (_CRASHES, "files left over"),
    "received_files_go_before_the_sync": (_CRASHES, "needs an intact snapshot file"),
    "leaders_never_rest": (_CALM, "still works"),
    "idle_hosts_go_on_reading_their_logs": (
        _QUIET_GROUPS | {"tiny_budget": 16 << 10, "groups": 9, "cache_bytes": 0},
        "still works",
    ),
}
"""For each: what to change in a plan, and words of the rule that it must break."""

FOCUS |= {name: changes for name, (changes, _) in CASES.items()}


@planted
def nothing_is_kept_for_absent_members():
    with replaced(LackedEntries, "spare", lambda _self, _group, index, *_: index):
        yield


@planted
def only_leaders_keep_what_others_lack():
    """It shows only if the leader changes during an absence."""
    real = LackedEntries.spare

    def spare(self, group, index, *size):
        return real(self, group, index, *size) if group.raft.role is RaftRole.LEADER else index

    with replaced(LackedEntries, "spare", spare):
        yield


@planted
def large_states_are_written_for_little_log():
    with replaced(budget, "_why_too_large", lambda *_: None):
        yield


@planted
def every_entry_is_worth_a_snapshot():
    """As if a durable machine's sync cost nothing."""
    with replaced(budget, "SNAPSHOT_WEIGHT", 0), replaced(budget, "frees_enough", lambda **_: True):
        yield


@planted
def all_transfers_start_at_once():
    with replaced(Lines, "_is_free", lambda *_: True):
        yield


@planted
def transfers_take_all_free_space():
    with replaced(SnapshotSender, "_fits", lambda *_: True):
        yield


@planted
def files_stay_after_their_transfer():
    with replaced(SpareFiles, "look", lambda *_: None):
        yield


@planted
def files_stay_after_a_crash():
    with replaced(Scheduler, "file_found", lambda *_: None):
        yield


@planted
def received_files_go_before_the_sync():
    real = SpareFiles.add

    def add(self, group, synced=None):
        file = group.snapshot_file
        real(self, group, file.snapshot.index if file is not None and file.received else synced)

    with replaced(SpareFiles, "add", add):
        yield


@planted
def leaders_never_rest():
    with replaced(Quiescence, "_may_rest", lambda *_: False):
        yield


@planted
def idle_hosts_go_on_reading_their_logs():
    """Over its budget, a host looks for the same place to cut in every round."""
    real = LogShrinker._last_proposal

    def last_proposal(self, group, old):
        self.forget(group)
        return real(self, group, old)

    with replaced(LogShrinker, "_last_proposal", last_proposal):
        yield
