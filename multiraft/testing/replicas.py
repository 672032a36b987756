"""Compares the replicas of `check_cluster`. A caller hears only one of them, and a move soon replaces it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from copy import deepcopy
from typing import Any

from multiraft.cluster.machine.machines import Guarded
from multiraft.cluster.machine.standing import is_member
from multiraft.cluster.routing.wire import plain
from multiraft.interfaces import StateMachine
from multiraft.testing.machines import _same_items
from multiraft.testing.simulator.machines import MachinesProcess
from multiraft.testing.simulator.world import Violation
from multiraft.types import Entry, GroupId, Index


class Replicas:
    """Of one run.

    Attributes:
        keys: Those that were proposed to a machine that can split.
    """

    def __init__(self, calls: Counter[str]) -> None:
        self.calls, self.keys, self.can_merge = calls, set[bytes](), False
        self.hosts: dict[MachinesProcess, None] = {}
        self.results: dict[tuple[GroupId, Index], tuple[int, object]] = {}

    def observe(self, host: MachinesProcess, group: GroupId, machine: StateMachine) -> StateMachine:
        self.hosts[host], observed = None, _Observed(self, host, group, machine)
        self.can_merge |= observed.unites
        return observed


def _compare(what: str, one: tuple[int, object], other: tuple[int, object]) -> None:
    if not _same_items(one[1], other[1]) and repr(one[1]) != repr(other[1]):  # NaN equals nothing
        raise Violation(
            f"replicas differ: {what} is {one[1]!r:.300} on host {one[0]}, and {other[1]!r:.300} on host "
            f"{other[0]}. A machine must be deterministic, save applied_index atomically with its changes, "
            "and keep all its state through snapshots, splits and merges"
        )


def _settled(host: MachinesProcess, id_: GroupId) -> tuple[Index, Any] | None:
    """The index and machine of a replica whose state is exactly that of this index."""
    group = None if host.scheduler is None else host.scheduler.groups.get(id_)
    if group is None or not is_member(group) or group.restoring or group.membership.frozen is not None:
        return None
    is_exact = group.machine_at <= group.applied == group.raft.committed and not group.membership.sealed
    return (group.applied, group.machine) if is_exact else None


class _Observed(Guarded):
    def __init__(
        self, replicas: Replicas, host: MachinesProcess, group: GroupId, machine: StateMachine
    ) -> None:
        super().__init__(machine)
        self._replicas, self._host, self._group = replicas, host, group

    def apply(self, entries: Sequence[Entry]) -> Sequence[object]:
        replicas, results = self._replicas, super().apply(entries)
        replicas.calls["apply"] += 1
        if self.written:
            replicas.keys.add(self.written[-1])
        for entry, result in zip(entries, results if isinstance(results, Sequence) else (), strict=False):
            with suppress(TypeError):  # the caller is told
                own = self._host.number, plain(result)
                first = replicas.results.setdefault((self._group, entry.index), own)
                _compare(f"the result of entry {entry.index} of group {self._group}", first, own)
        return results

    def query(self, request: object) -> object:
        if type(request) is not tuple:
            return super().query(request)
        self._replicas.calls["query"] += 1
        answer, own = super().query(deepcopy(request)), _settled(self._host, self._group)
        for host in self._replicas.hosts:
            if (
                host is not self._host
                and own
                and (other := _settled(host, self._group))
                and other[0] == own[0]
            ):
                with suppress(TypeError):
                    theirs = host.number, plain(Guarded.query(other[1], deepcopy(request)))
                    _compare(f"the answer to {request[1]!r:.200}", (self._host.number, plain(answer)), theirs)
        return answer

    def _before(self, hook: str) -> None:
        self._replicas.calls[hook] += 1
        self._host.before_rare_hook()

    def restore(self, chunks: Iterable[bytes]) -> None:
        self._before("restore")
        super().restore(chunks)

    def split(self, entry: Entry, right: StateMachine | None) -> None:
        self._before("split")
        super().split(entry, right)

    def merge(self, entry: Entry, right: StateMachine) -> None:
        self._before("merge")
        super().merge(entry, right)
