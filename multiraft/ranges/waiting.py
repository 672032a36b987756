"""Waiting for keys to change: long polls at a replica, woken by `apply`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import attrs
import trio

from multiraft.errors import MultiraftError, fresh
from multiraft.groups.group import Group
from multiraft.ranges.functions import VERSION
from multiraft.ranges.replica import NotHere, reachable
from multiraft.ranges.requests import Seen
from multiraft.ranges.sender import Sender

WAIT: Final = "ranges-wait"
POLL_S: Final = 10.0
"""The length of one poll. A replica does not learn that a remote caller has left."""
CHECK_S: Final = 1.0
"""Between two checks for what `apply` does not signal: a snapshot, a move, a partition."""
REMOTE_MAX: Final = 1024
"""Long polls on other hosts, which count against a host's limit on calls. Further keys get short polls."""


@attrs.define
class _Poll:
    """Shared by all callers that wait on the same version of a key."""

    callers: dict[trio.Event, None] = attrs.Factory(dict)
    scope: trio.CancelScope = attrs.Factory(trio.CancelScope)
    error: MultiraftError | None = None


class Waiting:
    def __init__(self, sender: Sender) -> None:
        self._sender, self._router = sender, sender.router
        self._polls: dict[Seen, _Poll] = {}
        self._remote = self._served = 0
        sender.replicas.register(WAIT, self._serve)

    async def wait(self, seen: Sequence[Seen]) -> None:
        await self._sender.peers.require_upgrade("waiting for a key")
        self._sender.tasks.check_open()
        woken, polls = trio.Event(), dict[Seen, _Poll]()
        for each in seen:
            if each not in self._polls:
                self._polls[each] = _Poll()
                self._sender.tasks.nursery.start_soon(self._poll, each, self._polls[each])
            polls[each] = self._polls[each]
            polls[each].callers[woken] = None
        try:
            await woken.wait()
        finally:
            for each, poll in polls.items():
                del poll.callers[woken]
                if not poll.callers:
                    self._end(each, poll)
        await self._sender.peers.require_upgrade("waiting for a key")
        self._sender.tasks.check_open()
        for poll in polls.values():
            if poll.error is not None:
                raise fresh(poll.error)

    def _end(self, seen: Seen, poll: _Poll) -> None:
        if self._polls.get(seen) is poll:
            del self._polls[seen]
        poll.scope.cancel()
        for woken in poll.callers:
            woken.set()

    async def _poll(self, seen: Seen, poll: _Poll) -> None:
        try:
            with poll.scope:
                # Only a linearizable read decides. The poll asks without a barrier, so idle ranges stay idle.
                while max(0, *await self._sender.request([(VERSION, seen.key)], False)) == seen.version:
                    while not await self._may_have_changed(seen):
                        pass
        except MultiraftError as error:
            poll.error = error
        finally:
            self._end(seen, poll)

    async def _may_have_changed(self, seen: Seen) -> bool:
        router = self._router
        is_remote = router.local(router.ranges.find(seen.key), may_write=False) is None
        earliest = trio.current_time() + CHECK_S
        seconds = 0 if is_remote and self._remote >= REMOTE_MAX else POLL_S
        self._remote += is_remote
        try:
            changed = await router.at_key(
                seen.key, WAIT, [seen.key, seen.version, seconds, is_remote], again=True
            )
        finally:
            self._remote -= is_remote
        if not changed:
            await trio.sleep_until(earliest)
        return bool(changed)

    async def _serve(self, group: Group, key: bytes, version: int, seconds: float, is_remote: bool) -> bool:
        deadline = trio.current_time() + (0 if is_remote and self._served >= REMOTE_MAX else seconds)
        self._served += is_remote
        try:
            while True:
                keys = self._sender.replicas.machine(reachable(group), key).keys
                if keys.version(key) != version:
                    return True
                if trio.current_time() >= deadline or self._router.host.is_closing:
                    return False
                if not self._router.serves(group):
                    raise NotHere
                written = trio.Event()
                with keys.state.written.listening(key, written.set), trio.move_on_after(CHECK_S):
                    await written.wait()
        finally:
            self._served -= is_remote
