"""A group's stable log as its core reads it."""

from __future__ import annotations

from typing import TYPE_CHECKING

import attrs

from multiraft.messages import ConfState, HardState, Run, Snapshot
from multiraft.types import Index, Term

if TYPE_CHECKING:
    from multiraft.engine.groups.group import Group
    from multiraft.interfaces import GroupLog


class LogReader:
    """A group's stable log as its core reads it: the store's, but snapshots are the files'."""

    __slots__ = ("_commit", "_group", "_log")

    def __init__(self, log: GroupLog, commit: Index) -> None:
        self._log = log
        self._commit = commit
        self._group: Group | None = None

    def serve(self, group: Group) -> None:
        self._group = group

    def first_index(self) -> Index:
        return self._log.first_index()

    def last_index(self) -> Index:
        return self._log.last_index()

    def term(self, index: Index) -> Term:
        return self._log.term(index)

    def runs(self, first: Index, last: Index, max_bytes: int) -> list[Run]:
        return self._log.runs(first, last, max_bytes)

    def initial_state(self) -> tuple[HardState, ConfState]:
        state, conf_state = self._log.initial_state()
        return state if state.commit >= self._commit else attrs.evolve(state, commit=self._commit), conf_state

    def changed_at(self) -> Index:
        return self._log.changed_at()

    def snapshot(self) -> Snapshot:
        """Stands for the one that the member gets when its turn has come (snapshots/send.py)."""
        return self._log.snapshot_point
