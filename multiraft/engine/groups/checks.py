"""The engine's part of a consistency check: capturing a machine's canonical state at a marker entry.

A marker has no origin, so no machine applies it. Its payload is a unique token. A replica captures its state
only if it was told to expect that token, so replaying a log captures nothing.
"""

from __future__ import annotations

import inspect
from collections.abc import Collection, Iterable
from functools import partial
from typing import TYPE_CHECKING

import attrs
import trio

from multiraft.engine.groups.contract import PromiseBroken, inner
from multiraft.engine.raft.core import RaftRole
from multiraft.errors import NotLeader, ProposalDropped
from multiraft.interfaces import StateMachine
from multiraft.messages import Run
from multiraft.types import Chunk, Index

if TYPE_CHECKING:
    from multiraft.engine.groups.group import Group


@attrs.define(eq=False)
class Capture:
    """A replica's state at a marker. It waits in `HostState.captures` under the marker's token."""

    group: Group
    copies: int = 1
    """A state can be read only once. Finding the keys that differ takes a second copy."""
    index: Index = 0
    states: list[Iterable[Chunk]] = attrs.Factory(list)
    error: Exception | None = None
    done: trio.Event = attrs.Factory(trio.Event)

    def take(self, index: Index) -> None:
        """Runs where `snapshot` would. A faulty hook fails the check and not the group."""
        self.index = index
        group = self.group
        take = partial(group.host.guard.call, group.id, "canonical_state", canonical_state, group.machine)
        try:
            self.states = [take() for _ in range(self.copies)]
        except Exception as error:
            self.error = error


def has_hook(machine: StateMachine) -> bool:
    return getattr(inner(machine).canonical_state, "__func__", None) is not StateMachine.canonical_state


def canonical_state(machine: StateMachine) -> Iterable[Chunk]:
    """Call the hook, and copy what it returns if that may be the machine's own. Raises: PromiseBroken."""
    hook = inner(machine).canonical_state
    if inspect.isgeneratorfunction(hook) or inspect.iscoroutinefunction(hook):
        raise PromiseBroken("canonical_state must capture the state before it returns: no `yield` or `async`")
    chunks: object = hook()
    if isinstance(chunks, (bytes, bytearray, str, dict, set)) or not isinstance(chunks, Iterable):
        raise PromiseBroken(f"canonical_state returned {type(chunks).__name__}: return a list of chunks")
    return list(chunks) if isinstance(chunks, Collection) else chunks


def append_marker(group: Group, token: bytes) -> None:
    """Raises: NotLeader, ProposalDropped, or the error that stopped the group."""
    group.check_running()
    if group.raft.role is not RaftRole.LEADER:
        raise NotLeader(group.leader)
    if group.frozen:
        raise ProposalDropped("the group is being merged")
    group.host.mark_dirty(group)  # first, because it wakes an idle group
    group.raft.propose(Run.of([token]))


def is_inconsistent(group: Group) -> bool:
    """Whether a replica that a check found to differ is still a member."""
    return any(group.has_say(each.id) for each in group.meta.suspects)


def mismatch_reason(group: Group) -> str | None:
    """Why the group must not split, merge or gain a replica, which would all spread a wrong state."""
    return (
        f"the replicas of group {group.id} differ: run `multiraft check`" if is_inconsistent(group) else None
    )
