"""Configuration changes that are in a replica's log, and may not be applied yet."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.members import Change
from multiraft.engine.groups.unions import Freeze
from multiraft.errors import LaterVersion, MembershipRejected
from multiraft.interfaces import GroupLog
from multiraft.messages import ConfChange
from multiraft.types import Index

CHECKED_BYTES: Final = 64 * 1024
"""Entries read at a time where a log is looked through."""


def changes_above(log: GroupLog, index: Index) -> Iterator[tuple[Change, Index]]:
    """The changes of members in a log behind `index`. What is none, or of a later version, is passed over."""
    index = max(index, log.first_index() - 1)
    while index < log.last_index():
        for run in log.runs(index + 1, log.last_index(), CHECKED_BYTES):
            index = run.last
            if run.kind:
                with suppress(MembershipRejected, LaterVersion, ValueError):
                    yield Change.of(ConfChange.decode(run.payloads[0])), index


def freezes_of(group: Group) -> list[Freeze]:
    """The freeze that is in force, and those that the log has yet to apply."""
    freezes = [] if group.membership.frozen is None else [group.membership.frozen]
    if group.raft.log.has_conf_change(max(group.applied + 1, group.raft.first_index), group.raft.last_index):
        steps = (change.merging for change, _ in changes_above(group.log, group.applied))
        freezes += [step for step in steps if isinstance(step, Freeze)]
    return freezes


def may_merge(left: Group, freezes: list[Freeze]) -> bool:
    """Whether this replica, or one split off it, may still apply the merge of one of these freezes.

    A member that joined later starts from a snapshot taken after the decision.
    """
    return bool(left.meta.former) or any(left.member_id in freeze.members for freeze in freezes)
