"""The calls of `connect_cluster` that a host has in progress, and the start of those that need no task."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from math import inf
from typing import Any

import trio

from multiraft.cluster.requests import Propose, Query
from multiraft.cluster.routing.direct import (
    DirectCall,
    DirectProposal,
    DirectProposalOnce,
    DirectQuery,
    Resume,
    replica_for,
)
from multiraft.cluster.routing.router import Router
from multiraft.engine.groups.admission import Ticket
from multiraft.engine.groups.group import Group
from multiraft.error_kinds import Kind, kind_of
from multiraft.errors import MultiraftError, OutcomeUnknown, ProposalDropped, StateMachineFailed, fresh
from multiraft.remote.messages import Message
from multiraft.served.base import Pending


class Calls:
    """Starts proposals and queries without a task, which would cost more than such a call itself.

    It also counts the calls with a task, so that a host that stops can wait for both kinds.

    Args:
        run: The service's, which makes a call in a task.
        located: The service's too. It makes the reply from a key and a result.
    """

    def __init__(
        self, router: Router, run: Callable[..., Awaitable[Any]], located: Callable[[bytes, object], object]
    ) -> None:
        self._router, self.run, self.located = router, run, located
        self.address = router.host.address
        self.running = 0
        self.idle_since = -inf
        """When `running` last fell to 0."""

    def owner_of(self, request: Message) -> int | None:
        if type(request) is Propose or type(request) is Query:
            return self._router.ranges.find(request.key).group
        return None

    def start(self, request: Message, pending: Pending) -> bool:
        """Returns False if the call needs a task, as it does unless a replica here serves it."""
        if pending.ticket is None:  # `Cluster` has to wait for its admission
            return False
        if type(request) is Propose and type(request.data) is bytes:
            return self._start_proposal(request, pending)
        return type(request) is Query and self._start_query(request, pending)

    def _start_proposal(self, request: Propose, pending: Pending) -> bool:
        key, once = request.key, request.idempotency_key
        if (group := replica_for(self._router, key, may_write=True, stale=False)) is None:
            return False
        direct = _Direct(self, request, pending, group)
        if once is None:
            direct.start(DirectProposal(group, key, direct, request.data))
        else:
            direct.start(DirectProposalOnce(group, key, direct, request.data, self._router, once))
        return True

    def _start_query(self, request: Query, pending: Pending) -> bool:
        key, stale = request.key, request.stale
        if (group := replica_for(self._router, key, may_write=False, stale=stale)) is None:
            return False
        direct = _Direct(self, request, pending, group)
        direct.start(DirectQuery(group, key, direct, request.request, self._router, stale))
        return True

    def note_start(self) -> None:
        self.running += 1

    def note_end(self) -> None:
        self.running -= 1
        if not self.running:
            self.idle_since = trio.current_time()


class _Direct:
    """Does for a call without a task what `run` and the connection's task do for others. It is a `Caller`."""

    __slots__ = ("_call", "_calls", "_group", "_pending", "_request")

    def __init__(self, calls: Calls, request: Propose | Query, pending: Pending, group: Group) -> None:
        self._calls, self._request, self._pending, self._group = calls, request, pending, group
        self._call: DirectCall | None = None
        """While it runs."""

    def start(self, call: DirectCall) -> None:
        self._calls.note_start()
        self._call, self._pending.scope = call, self
        call.start()

    def _end(self) -> Ticket:
        self._call = None  # it refers to this object, and a cycle would wait for the collector
        self._calls.note_end()
        self._pending.scope = None
        assert self._pending.ticket is not None
        return self._pending.ticket

    def cancel(self) -> None:
        assert self._call is not None
        self._call.cancel()
        self._end().abandon()
        self._pending.drop()

    def resolve(self, value: object) -> None:
        self._end().end()
        group, keys = self._group, self._group.membership.key_range
        if keys is not None and group.raft.leader == group.member_id:
            self._pending.resolve([value, keys.start, keys.end, self._calls.address])
        else:
            self._pending.resolve(self._calls.located(self._request.key, value))

    def fail(self, error: Exception) -> None:
        self._end().end()
        self._pending.fail(as_reported(error))

    def reroute(self, resume: Resume | None, doubt: OutcomeUnknown | None) -> None:
        ticket = self._end()
        try:
            self._pending.in_task(partial(self._calls.run, self._request, resume=resume))
        except ProposalDropped as error:
            ticket.end()
            self._pending.fail(doubt or error)


def as_reported(error: Exception) -> Exception:
    """What the client gets for an error of its call."""
    if isinstance(error, MultiraftError):
        is_everywhere = isinstance(error, StateMachineFailed) and error.everywhere
        return as_final(error) if is_everywhere or kind_of(error) is Kind.NO_RECEIPTS else error
    if isinstance(error, TypeError):
        return error
    # Of `query` or `check_proposal`, as it would come from another host.
    return MultiraftError(f"{type(error).__name__}: {error}")


def as_final(error: MultiraftError) -> Exception:
    """A copy that tells the client not to try again."""
    final = fresh(error)
    vars(final).update(is_final=True, done=None)
    return final
