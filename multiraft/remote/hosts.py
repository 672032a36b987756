"""A client's links on one event loop, and the retries of a call."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Collection, Container, Mapping
from math import inf
from typing import Any, Final

from multiraft.database_errors import Abort, AccessDenied
from multiraft.errors import (
    ClusterMismatch,
    ConfigError,
    HostClosed,
    HostUnreachable,
    MultiraftError,
    OutcomeUnknown,
    StorageFull,
    fresh,
)
from multiraft.failover import name_of
from multiraft.remote import wire
from multiraft.remote.driver import Driver, sleep
from multiraft.remote.failures import Failed, broken, is_stranger, uncertain
from multiraft.remote.leaders import Leaders
from multiraft.remote.link import CALLS, LEASES, POLLS, Link, Request
from multiraft.remote.messages import Message
from multiraft.remote.settings import Remote

RETIRED_MAX: Final = 4
"""Links that stay open only for their slow requests. On an overloaded cluster each request would keep one,
and the handshakes and pings would add to the load. For the sake of a lock there may be twice as many."""
RECHECK_S: Final = 5.0
"""While calls go to spares, the listed hosts are pinged this often."""
WITNESSES: Final = 2
"""So many hinted hosts, and as many listed ones, are asked about a suspect. One of them may hang too."""
READ_COPIES_MAX: Final = 2
"""So many replicas may work on one overdue query. It may be the long call itself, and a replica applies no
entry while it runs that. A second one is enough to get past a machine that hangs. Forwarded copies do not
count, because they may all have gone to the same replica."""
LASTING: Final = (AccessDenied, ClusterMismatch, ConfigError, StorageFull)
"""Another host may not have these, but waiting does not help."""
_NO_HOSTS: Final = frozenset[str]()


class Hosts:
    """`probe` makes a cheap request for a key, whose reply brings a hint."""

    def __init__(self, remote: Remote, driver: Driver, probe: Callable[[bytes], Message]) -> None:
        self.remote, self.driver, self._probe = remote, driver, probe
        self._current: dict[str, Link] = {}
        self._links: list[Link] = []
        self._leaders = Leaders(remote, driver, self._dialled, self._leave_silent)
        self._is_closed, self._checked_at = False, -inf

    def check_open(self) -> None:
        if self._is_closed:
            raise HostClosed("the connection to the database is closed")

    def link(self) -> Link:
        """The link to the best host."""
        failover = self.remote.failover
        if failover.uses_spares and (now := time.monotonic()) >= self._checked_at + RECHECK_S:
            self._checked_at = now
            for host in filter(failover.is_listed, failover.hosts):
                self._link_to(host).check()
        return self._link_to(failover.hosts[0])

    def _dialled(self) -> str | None:
        link = self._current.get(self.remote.failover.hosts[0])
        return None if link is None or link.hello is None else link.hello.get("address")

    def has_hinted_links(self) -> bool:
        return any(each.hello is not None and not each.is_retired for each in self._leaders.links.values())

    def hinted(self, key: bytes | None, retry: Retry, is_stale: bool = False) -> Link | None:
        """The link to a key's leader, if the call's next attempt is to go there."""
        link = self._leaders.link_for(key, is_stale) if retry.may_be_direct else None
        retry.is_direct = link is not None
        if (
            is_stale
            and link
            and key is not None
            and (due := self._leaders.hints.next_recheck(key, time.monotonic())) is not None
        ):
            # Only for the hint that comes with the reply. Nobody waits, as the listed host may be down.
            self.link().start(Request(self._probe(due), CALLS, self.remote.attempt_s))
        return link

    def link_for(self, request: Message, retry: Retry) -> Link:
        if not self._leaders.hints.has_leaders:
            retry.is_direct = False
            return self.link()
        return self.hinted(request.routing_key(), retry, request.is_stale) or self.link()

    def _link_to(self, host: str) -> Link:
        link = self._current.get(host)
        if link is not None and not link.is_retired and link.host == host:
            return link
        self.check_open()
        self._links, self._current = [each for each in self._links if each.closed is None], {}
        for each in self._links:  # lookups move links to other hosts, and remove hosts
            if each.is_retired or each.host in self._current or each.host not in self.remote.failover.hosts:
                each.retire()
            else:
                self._current[each.host] = each
        if host not in self._current:
            link = self._current[host] = Link(self.remote, self.driver, host, self._leaders.learn)
            link.may_be_replaced = self._has_room
            link.on_suspect, link.on_silent = self._ask_about, self._leave_silent
            self._links.append(link)
        return self._current[host]

    def _ask_about(self, suspect: Link) -> None:
        """Ping other hosts, whose replies say whom they do not hear."""
        hinted = [each for each in self._leaders.links.values() if not each.is_retired]
        listed = [each for each in self.remote.failover.hosts if each != suspect.host]
        for witness in (*hinted[:WITNESSES], *map(self._link_to, listed[:WITNESSES])):
            witness.check()

    def _leave_silent(self, silent: Container[str]) -> None:
        for link in [*self._links]:
            # A host that has not said its name has had no request, so nothing is lost if it is another.
            if link.is_suspect and (link.hello is None or link.hello.get("host") in silent):
                link.give_up()

    def _has_room(self, is_urgent: bool) -> bool:
        retired = sum(each.is_retired and each.closed is None for each in self._links)
        return retired < RETIRED_MAX * (1 + is_urgent)

    def send(self, request: Message, retry: Retry) -> Awaitable[Any]:
        """Send a request once. Raises: Failed, or the host's error."""
        if retry.hedge_s:
            return self._hedged(request, retry)
        lane, extra_s = (POLLS, wire.POLL_S) if request.is_poll else (CALLS, 0)
        sent = Request(request, lane, retry.attempt_s + extra_s, retry.wait_s)
        sent.called_at, sent.is_repeat = retry.called_at, retry.may_have_run
        if not retry.wait_s:
            sent.when_overdue = self._copied
        return self.link_for(request, retry).call(sent)

    async def _copied(self, link: Link, first: Request) -> Any:
        """Whenever all copies are overdue, send one to a further host. The earlier ones keep waiting, as
        their hosts may well be the first to finish."""
        copies = {link: first}
        try:
            while (answered := self._answered(copies)) is None:
                waiting = [each for each in copies.values() if not each.is_done]
                if not waiting:
                    assert isinstance(first.error, Failed)
                    first.error.is_unknown |= len(copies) > 1  # another copy may have been applied
                    raise first.error
                asked = {each.host for each in copies}
                host = next((each for each in self.remote.failover.hosts if each not in asked), None)
                running = sum(each.occupies_replica for each in waiting)
                has_room = not first.message.is_read or running < READ_COPIES_MAX
                if host is not None and has_room and all(each.is_overdue for each in waiting):
                    spare = self._link_to(host)
                    copy = copies[spare] = Request(first.message, CALLS, self.remote.attempt_s)
                    copy.when_overdue = first.when_overdue
                    spare.start(copy)
                    continue
                signal = self.driver.signal()
                for copy in waiting:
                    copy.signal = signal
                await signal
            if answered.error is not None:
                # A refusal speaks only of one copy. An `Abort` is in the receipt that all of them get.
                is_outcome = len(copies) == 1 or first.message.is_read or isinstance(answered.error, Abort)
                raise answered.error if is_outcome else uncertain(answered.error)
            return answered.result
        finally:
            for each, copy in copies.items():
                each.abandon(copy)

    async def _hedged(self, request: Message, retry: Retry) -> Any:
        """Send a copy to another host every `hedge_s`, until one is answered or the first one fails.

        This is for reads and stamped writes. A shorter timeout would instead starve them on a slow cluster.
        """
        first, failed = Request(request, LEASES, retry.attempt_s), set[str]()
        copies, is_copied = {self.link_for(request, retry): first}, False
        try:
            next(iter(copies)).start(first)
            while True:
                signal = self.driver.signal()
                for copy in copies.values():
                    copy.signal = signal
                await sleep(self.driver, retry.hedge_s, signal)
                if (answered := self._answered(copies)) is not None:
                    if answered.error is not None:
                        raise answered.error
                    return answered.result
                if isinstance(failure := first.error, Failed):
                    failure.is_unknown |= is_copied  # another copy may still be applied
                    raise failure
                ended = {link.host for link, copy in copies.items() if copy.is_done}
                failed = failed | ended if ended else set()  # they get a copy again after a full pause
                copies = {link: copy for link, copy in copies.items() if not copy.is_done}
                if (spare := self._spare(copies, failed)) is not None:
                    copies[spare], is_copied = Request(request, LEASES, retry.attempt_s), True
                    spare.start(copies[spare])
        finally:
            for link, copy in copies.items():
                link.abandon(copy)

    def _spare(self, used: Collection[Link], failed: Collection[str]) -> Link | None:
        for host in self.remote.failover.hosts:
            if host not in failed and (link := self._link_to(host)) not in used:
                return link
        for link in used:
            if not (link.is_retired or link.is_hinted) and link.host not in failed:
                link.doubt(is_urgent=True)  # on a new connection, a load balancer may choose another host
                if (new := self._link_to(link.host)) not in used:
                    return new
        return None

    def _answered(self, copies: Mapping[Link, Request]) -> Request | None:
        """The copy that has the outcome, if any. Other hosts that were asked before its host are left."""
        for at, (link, copy) in enumerate(copies.items()):
            if copy.is_done and not isinstance(copy.error, Failed):
                for slower in [*copies][:at]:
                    if slower.is_hinted:
                        slower.failed()
                    elif slower.host != link.host:
                        self.remote.failover.failed(slower.host)
                        slower.doubt()
                return copy
        return None

    async def repeat(self, request: Message, retry: Retry | None = None) -> Any:
        """Send a request that is harmless to repeat until a host answers it."""
        retry = retry or Retry(self)
        while True:
            try:
                return await self.send(request, retry)
            except Failed as failure:
                await retry.after(failure)

    async def resend(self, request: Message, *, is_idempotent: bool) -> Any:
        """Send a write that has no stamp. After an unknown outcome, only if it `is_idempotent`."""
        retry, in_doubt = Retry(self, is_repeatable=is_idempotent), False
        try:
            while True:
                try:
                    return await self.send(request, retry)
                except Failed as failure:
                    in_doubt |= failure.is_unknown
                    await retry.after(failure)
                    if in_doubt and not is_idempotent:
                        raise failure.error from None
        except Exception as error:
            if in_doubt:
                raise uncertain(error) from error
            raise

    async def settle(self, request: Message, failure: Failed, retry: Retry) -> list[Any]:
        """After a failed write, return its results, or [] once it is certain never to be applied."""
        try:
            await retry.after(failure)
            results: list[Any] = await self.repeat(request, retry)
        except Exception as error:
            if failure.is_unknown:
                raise uncertain(error) from error
            raise
        return results

    def reset(self) -> None:
        """Drop all connections, whose state may be inconsistent. Calls continue on new ones."""
        for link in [*self._links, *self._leaders.links.values()]:
            link.close(broken(link.host, "the client was interrupted"))

    def close(self) -> None:
        self._is_closed = True
        for link in [*self._links, *self._leaders.links.values()]:
            link.close()


class Retry:
    """The attempts of one call. With `hedge_s`, each one is copied to further hosts at that interval.

    Attributes:
        may_be_direct: The next attempt may go to a hinted host.
        is_direct: The last one did.
        may_have_run: An attempt has failed after it had left.
        wait_s, called_at: As for `Request`.
    """

    def __init__(self, hosts: Hosts, hedge_s: float = 0, *, is_repeatable: bool = True) -> None:
        self._hosts, self.attempt_s, self.hedge_s = hosts, hosts.remote.attempt_s, hedge_s
        self.wait_s = 0 if is_repeatable else max(self.attempt_s, hosts.remote.timeout_s)
        self.called_at = time.monotonic()
        self.may_be_direct, self.is_direct, self.may_have_run = True, False, False
        self._failures = 0
        self._deadline: float | None = None
        self._refusing = self._down = _NO_HOSTS
        self._refusal: Exception | None = None
        self._error: MultiraftError | None = None
        self._answers: dict[str, Failed] = {}
        """By name, the last failure of a host that was reached."""

    def _error_of(self, failure: Failed) -> MultiraftError:
        """A name may have addresses where no host ever answers, such as ::1. Its others speak for those."""
        name = name_of(failure.host)
        if not isinstance(failure.error, HostUnreachable) or failure.is_unknown or failure.timed_out:
            self._answers[name] = failure
        other = self._answers.get(name, failure)
        is_own = other.host == failure.host or self._hosts.remote.failover.has_answered(failure.host)
        return failure.error if is_own else other.error

    async def after(self, failure: Failed) -> None:
        """Wait for the next attempt. Raises the failure's error `timeout_s` after the first failure."""
        self._hosts.check_open()
        self.may_have_run |= failure.is_unknown
        was_direct, self.may_be_direct, self.is_direct = self.is_direct, False, False
        if was_direct:  # the listed hosts get all their time and attempts
            return
        remote, now, error = self._hosts.remote, time.monotonic(), self._error_of(failure)
        if self._deadline is None:
            self._deadline = now + remote.timeout_s
        if is_down := isinstance(error, HostUnreachable):
            self._down |= {failure.host}
        if (is_down or is_stranger(failure)) and not remote.failover.is_listed(failure.host):
            # A spare's address may be someone else's by now, so the listed hosts decide how the call ends.
            if is_stranger(failure):
                remote.failover.learn(name_of(failure.host), is_usable=False)
            self._refusing |= {failure.host}
            error = self._error or HostUnreachable(str(error))
        self._error = error
        if isinstance(error, LASTING) and not isinstance(error, OutcomeUnknown):
            self._refusing |= {failure.host}
        if failure.is_unknown:
            self._refusal = None  # what follows is another request, which settles this one
        elif isinstance(error, (AccessDenied, StorageFull)):
            self._refusal = error
        # The name may have moved, and another cluster have its address. The next attempt looks it up again.
        may_have_moved = not self._failures and name_of(failure.host) != failure.host
        hosts = remote.failover.hosts
        if self._refusal and not may_have_moved and (self._refusing | self._down).issuperset(hosts):
            raise fresh(self._refusal) from None
        if now >= self._deadline or (not may_have_moved and self._refusing.issuperset(hosts)):
            raise fresh(error) from None
        # The request itself may be what is slow.
        wanted_s = self.attempt_s * (2 if failure.timed_out else 1)
        self.attempt_s = max(remote.attempt_s, min(wanted_s, self._deadline - now))
        self._failures += 1
        if pause_s := remote.failover.pause_s(self._failures):
            await sleep(self._hosts.driver, pause_s)
