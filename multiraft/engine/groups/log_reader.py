"""A group's stable log as its core reads it."""

from __future__ import annotations

from typing import TYPE_CHECKING

import attrs

from multiraft.engine.raft.trace import RaftRole
from multiraft.messages import ConfState, HardState, Run, Snapshot
from multiraft.types import Index, Term

if TYPE_CHECKING:
    from multiraft.engine.groups.group import Group
    from multiraft.interfaces import GroupLog


class LogReader:
    """A group's stable log as its core reads it: the store's, but snapshots are the files'."""

    __slots__ = ("_commit", "_found_index", "_found_term", "_group", "_log")

    def __init__(self, log: GroupLog, commit: Index) -> None:
        self._log = log
        self._commit = commit
        self._group: Group | None = None
        self._found_index = log.last_index()
        """Where the log ended when the group was opened."""
        self._found_term = log.term(self._found_index)

    def serve(self, group: Group) -> None:
        self._group = group

    def first_index(self) -> Index:
        return self._log.first_index()

    def last_index(self) -> Index:
        return self._log.last_index()

    def term(self, index: Index) -> Term:
        return self._log.term(index)

    def runs(self, first: Index, last: Index, max_bytes: int) -> list[Run]:
        """Small runs whose tags nobody needs come as one, which is cheaper to send, to store and to apply.

        A tag serves only its proposer, which finds its callers by it when it applies the run (proposals.py).
        """
        group = self._group
        if group is None or first == last or first >= max(group.applied, self._found_index):
            return self._log.runs(first, last, max_bytes)
        raft = group.raft
        # Only committed entries: a member may lose its copy of any other, and get it again without the tag.
        joined_to = min(last, raft.committed, max(group.applied, self._last_found()))
        if raft.role is not RaftRole.LEADER:
            return self._log.joined_runs(first, last, max_bytes, joined_to, None)
        # What a leader sends may be passed on to any member. One that has its own copy never takes another.
        origins = {id_ for id_, each in raft.progress.items() if each.match >= joined_to} | {group.member_id}
        return self._log.joined_runs(first, last, max_bytes, joined_to, origins)

    def _last_found(self) -> Index:
        """The last entry that is older than the group's opening, so that no caller here waits for it.

        A later leader may have replaced the end of what was found, also by a proposal from here.
        """
        assert self._group is not None
        log = self._group.raft.log
        if log.matches(self._found_index, self._found_term):
            return self._found_index
        return log.find_conflict_by_term(min(self._found_index, log.last_index), self._found_term)[0]

    def initial_state(self) -> tuple[HardState, ConfState]:
        state, conf_state = self._log.initial_state()
        return state if state.commit >= self._commit else attrs.evolve(state, commit=self._commit), conf_state

    def changed_at(self) -> Index:
        return self._log.changed_at()

    def snapshot(self) -> Snapshot:
        """Stands for the one that the member gets when its turn has come (snapshots/send.py)."""
        return self._log.snapshot_point
