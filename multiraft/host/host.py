"""One open host: what programs hold.

Its calls are thin: what happens to groups is up to the registry and the scheduler. Those that make, join and
remove groups are in group_calls.py; those that bring them back after a loss in recovery_calls.py.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from collections.abc import Set as AbstractSet
from contextlib import AbstractContextManager, contextmanager, nullcontext

import attrs
import trio

from multiraft.config import HostConfig, dialable
from multiraft.counts import count
from multiraft.errors import ConfigError, HostClosed
from multiraft.events import EventReader
from multiraft.groups.group import Group
from multiraft.groups.later import Later
from multiraft.groups.tally import TallyReader
from multiraft.host.calls import Calls, Handler, Owner
from multiraft.host.check.coordinator import Checks
from multiraft.host.folder import Leftovers
from multiraft.host.handover import leave
from multiraft.host.health import CACHED_S, KEPT_S, HealthCheck
from multiraft.host.load import busiest
from multiraft.host.process import Young
from multiraft.host.readiness import Readiness
from multiraft.host.recovery import Recovery
from multiraft.host.recovery_calls import RecoveryCalls
from multiraft.host.registry import Registry
from multiraft.host.tombstones import Tombstones
from multiraft.host.upper import UpperField, WhyClosed
from multiraft.interfaces import Tracer
from multiraft.liveness.stalls import StateStore
from multiraft.logs import get_logger
from multiraft.moved import gained_fields
from multiraft.scheduler.scheduler import Scheduler
from multiraft.statistics import SchedulerStatistics, Timings
from multiraft.status import TROUBLES_MAX, CheckResult, GroupLoad, HostHealth
from multiraft.storage.importer import Importer
from multiraft.storage.store import Store, StoreStatistics
from multiraft.transport.http import HttpTransport
from multiraft.transport.link import LinkStatistics
from multiraft.transport.tls import CertificateWatch

COMPACT_POLL_S = 0.05
SAMPLED = frozenset("13579bdf")
"""Last digits of a `traceparent` whose client records the trace: the lowest bit is set."""

log = get_logger("multiraft")


@gained_fields
@attrs.frozen
class HostStatistics:
    """A host's counters since it was opened."""

    scheduler: SchedulerStatistics
    log: StoreStatistics
    transport: tuple[LinkStatistics, ...]
    """One for each lane of each peer."""
    collections: int
    """Young-generation garbage collections, which run between passes."""
    collection_ms_max: float
    timings: Timings = attrs.field(factory=Timings)
    store: Mapping[str, float] = attrs.field(factory=dict)
    """Metrics of the store given to `Host.watch_store`."""
    transactions: Mapping[str, float] = attrs.field(factory=dict)
    functions: Mapping[str, Mapping[str, float]] = attrs.field(factory=dict)
    """For each function of a database that has run here: "calls", "failures" and "seconds"."""
    unswitched: tuple[str, ...] | None = None
    """Hosts of a database that may still run logged calls. Functions can be changed once there are none."""


class Host(RecoveryCalls):
    """An open host. Made by `open_host`. Call its methods only from the trio thread that opened it."""

    http_address = UpperField[str | None]()
    """The bound address of `HostConfig.http`, or None if HTTP is not served."""
    dismissed = UpperField[str | None]()
    """Why this host serves no more although it runs: its cluster has removed it. None: it has not."""
    why_closed = UpperField[WhyClosed | None]()
    """Returns why the application is not serving requests, or None if it is."""
    config_warnings = UpperField[tuple[str, ...]]()
    """The application's warnings about its configuration, which `health` reports."""
    http_certificates = UpperField[CertificateWatch | None]()
    """The certificates of `http_tls`, while `http` is served."""

    def __init__(
        self,
        config: HostConfig,
        scheduler: Scheduler,
        registry: Registry,
        recovery: Recovery,
        store: Store,
        transport: HttpTransport,
        tombstones: Tombstones,
        importer: Importer,
        leftovers: Leftovers,
        young: Young,
        calls: Calls,
    ) -> None:
        super().__init__(config, scheduler, registry, transport, tombstones, leftovers, recovery, importer)
        self._store = store
        self._young = young
        self._transactions: Callable[[], Mapping[str, float]] = dict
        self._calls = calls
        calls.upper = self.upper
        self.checks = Checks(scheduler, calls, importer)
        self._health = HealthCheck(scheduler, scheduler.questions, transport.address)
        self._readiness = Readiness(scheduler, scheduler.questions)

    @property
    def id(self) -> int:
        """This host's unique random id, stored in its data directory."""
        return self._calls.own.host_id

    def now_ms(self) -> int:
        """Return the time in Unix milliseconds, for timestamps that go into proposals.

        This is the local wall clock, unless it is more than 2 s from the median of this host and its peers;
        then it is that median. Of two hosts that disagree, the earlier clock wins. Before the first contact
        with a peer it is the local clock. It does no I/O, and may step backwards.
        """
        return self._scheduler.clocks.now_ms()

    def watch_store(self, store: StateStore, transactions: Callable[[], Mapping[str, float]] = dict) -> None:
        """Monitor the store behind this host's state machines. It must stay open until the host has closed.

        On every tick the host reads `store.damage`, a `StorageFailed` that stops it, or None. It also calls
        `store.pending_write()`, which returns None while nothing waits for the disk; any other value that
        stays equal for `stall_timeout_s` is a stall. `store.metrics()` appears in `statistics().store`,
        and `transactions()` in `statistics().transactions`. None of them may block or raise.
        """
        self._scheduler.stalls.store = store
        self._transactions = transactions

    async def compact_store(self) -> None:
        """Have the store given to `watch_store` return the space of deleted data, and wait for that.

        The store needs a method `compact()` that returns a `concurrent.futures.Future`. Cancelling this call
        does not stop the work.

        Raises:
            ConfigError: The host has no such store.
            StorageFull: The remaining data cannot be rewritten in the free space.
            HostClosed: The host closed first.
        """
        if (compact := getattr(self._scheduler.stalls.store, "compact", None)) is None:
            raise ConfigError("host", "it runs no database, so there is nothing to compact")
        work = compact()
        while not work.done():
            await trio.sleep(COMPACT_POLL_S)
            if self._scheduler.stalls.store is None:
                raise HostClosed("the host closed during the compaction")
        work.result()

    def answer(self, name: str, handler: Handler, *, _owner: Owner | None = None) -> None:
        """Register `await handler(body)` for calls with this name from any host, including this one.

        Each call runs in its own task, up to 4,096 at once. Beyond that, each name gets an equal part of
        1,024 more. An exception is logged and reaches the caller as `OutcomeUnknown`.

        Raises:
            ConfigError: The name is already registered, empty or longer than 64 characters.
        """
        self._calls.answer(name, handler, _owner)

    async def stop_answering(self) -> None:
        """Refuse new calls, finish those in flight, and transfer all leaderships, within `drain_s`.

        Closing the host does this too. Call it earlier if handlers use resources that close before the host.
        Peers are notified, so their calls do not end with an unknown outcome.
        """
        await leave(self._scheduler, self._calls.farewell, self.config.drain_s)

    async def call(self, address: str, name: str, body: bytes) -> bytes:
        """Call the handler `name` on the host at `address` and return its reply.

        There is no timeout, and cancelling does not stop the handler. Calls wait at the limits of `answer`.
        Request and reply may have 256 MiB each, but delay replication, so keep them small.

        Raises:
            HostUnreachable: Not delivered: no connection within 5 s, no such handler, or the host is busy.
            OutcomeUnknown: The reply was lost, or the handler raised.
            ClusterMismatch: Not delivered: the address is not a host of this cluster.
            ConfigError: The address or name is invalid.
            HostClosed: This host is closing.
        """
        return await self._calls.call(address, name, body)

    def start_call(self, address: str, name: str, body: bytes) -> Later | None:
        """Start a `call` without a task, and return an object that receives its outcome.

        Returns None, without sending anything, if the call cannot leave immediately. Use `call` then.
        """
        return self._calls.start(address, name, body)

    def met(self, address: str) -> int:
        """The id of the host that answers at an address; 0: there is no link to it, and none is made."""
        return self._calls.met(address)

    @property
    def is_closing(self) -> bool:
        """Whether the host has begun to shut down."""
        return self._calls.farewell.said

    def check_open(self) -> None:
        """Raise `HostClosed`, or the error that stopped the host, unless it is open."""
        self._scheduler.check_open()

    def is_silent(self, address: str) -> bool:
        """Whether the host there is unreachable or reports stalled storage. Calls should go elsewhere."""
        return self._calls.is_silent(address)

    def silent_s(self, address: str) -> float:
        """For how long the heartbeats of the host there have been missing; 0 if they are not."""
        return self._calls.silent_s(address)

    async def wait_links(self) -> None:
        """Return when a link to another host opens or breaks."""
        await self._calls.wait_links()

    def events(self, *, limit: int | None = None) -> EventReader:
        """Return an async iterator over this host's `Event`s from now on.

        Any number of readers may listen. A slow one gets `EventsMissed` in place of the oldest events. After
        the last event, iteration raises `HostClosed` or the error that stopped the host.

        Args:
            limit: Events to buffer. Default: `HostConfig.max_queued_events`. Minimum: 1.

        Raises:
            ConfigError: `limit` is invalid.
        """
        own = self.config.max_queued_events if limit is None else limit
        return self._scheduler.events.reader(own)

    async def not_ready(self) -> tuple[str, ...]:
        """Return the reasons why this host should get no traffic, as `GET /ready` does. Empty means ready.

        A host is not ready while it is catching up or cut off, or after its cluster has removed it. A group
        that is stopped, or has lost its quorum on other hosts, does not count while most work; `health`
        reports it. Wait for readiness between the steps of a rolling restart.
        """
        reason = self.upper.serves_nothing()
        await self._health.look(KEPT_S)
        of_groups = await self._readiness.reasons(self._health.unwell, self.upper)
        return (*filter(None, (reason, self._scheduler.stalled)), *of_groups)

    @property
    def disk_full(self) -> str | None:
        """Why writes that add data are refused, or None if there is enough disk space."""
        return self._scheduler.disk_full

    @property
    def slow_groups(self) -> tuple[str, ...]:
        """Warnings that name up to 16 groups whose state machine is in a slow call."""
        return tuple(self._scheduler.stalls.slow.values())[:16]

    @property
    def machine_warnings(self) -> tuple[str, ...]:
        """`slow_groups`, and up to 16 recent faults of hooks that stopped no group."""
        return (*self.slow_groups, *self._scheduler.guard.warnings()[-16:])

    async def health(self, *, cached: bool = False) -> HostHealth:
        """Report unhealthy groups and unreachable hosts.

        The check is rate-limited, so with 10,000 groups the result may be a few seconds old.
        A `cached` one may be 10 s old, and misses hung hosts that exchange no heartbeats with this one.
        """
        health = await self._health.look(CACHED_S if cached else 0.0)
        hosts = [
            each if each.silent_s is None else attrs.evolve(each, refused=self._why_unheard(each.address))
            for each in health.hosts
        ]
        watches = [each for each in (self._transport.certificates, self.http_certificates) if each]
        return attrs.evolve(
            health,
            certificates={name: left for each in watches for name, left in each.remaining_s().items()},
            warnings=(
                *self.config_warnings,
                *self.machine_warnings,
                *(text for each in watches for text in each.warnings()),
            ),
            hosts=tuple(hosts),
            stopped_replicas=(*health.stopped_replicas, *self.upper.stopped_elsewhere())[:TROUBLES_MAX],
            missing_functions=self.upper.missing_functions(),
            serves_nothing=self.upper.serves_nothing(),
            clock_outliers=self._scheduler.clocks.reported | self._scheduler.clocks.outliers,
            stalled=self._scheduler.stalled,
            stalled_peers=tuple(sorted(self._scheduler.stalled_peers)),
        )

    async def check_group(
        self, group_id: int, *, repair: bool = True, keep: str | None = None
    ) -> CheckResult:
        """Compare a group's replicas at one log index, using `StateMachine.canonical_state`.

        Works on any member, and in a cluster on any host. A mismatch shows in `health` until it is repaired.

        Args:
            repair: Export the replicas that differ from a majority of the voters, and remove them from the
                group. A cluster then replaces them; otherwise call `remove_group` and `join_group` there.
            keep: The address of the host whose state is right, in place of the majority's.

        Raises:
            GroupNotFound: No replica is known.
            HostUnreachable, OutcomeUnknown: The group is on other hosts, which did not answer.
            ConfigError: `keep` is not an address.
        """
        return await self.checks.run(group_id, repair, None if keep is None else dialable(keep, "keep"))

    async def heard(self) -> set[str]:
        """Return the addresses of reachable hosts that share a group with this one, and have a link to it."""
        return await self._health.heard()

    def _why_unheard(self, address: str) -> str | None:
        return self._transport.refusal(address) or self._transport.one_way(address) or None

    async def busiest(self, seconds: float = 1.0, *, limit: int = 20) -> tuple[GroupLoad, ...]:
        """Sample for `seconds` and return the groups with the most writes, bytes or lag.

        Returns:
            Up to `limit` groups per ranking, ordered by writes.
        """
        return await busiest(self._scheduler, seconds, limit)

    def tally(self) -> TallyReader:
        """Return a reader whose `look()` gives each group's operations since the previous call.

        Idle groups add no cost.
        """
        return self._scheduler.tally.reader()

    @property
    def leading(self) -> AbstractSet[Group]:
        """The groups that this host leads: a live view, not to be changed."""
        return self._scheduler.leading.keys()

    @property
    def removed_from(self) -> AbstractSet[int]:
        """The ids of the groups that are still on this host although its member was removed."""
        if not self._scheduler.had_removals:  # health checks ask every second, so avoid the scan
            return frozenset()
        return {id_ for id_, group in self.groups.items() if group.removed is not None}

    def follow_trace(self, headers: Mapping[str, str]) -> AbstractContextManager[None]:
        """Within this block, proposals belong to the trace of a client's request.

        For programs that answer requests. It does nothing if `traces_per_s` is not set, or if the client does
        not record its trace.

        Args:
            headers: Of the request, in lower case: `traceparent` and `tracestate` (W3C Trace Context).
        """
        tracer = self._scheduler.traces.tracer
        if tracer is None or headers.get("traceparent", "")[-1:] not in SAMPLED:
            return nullcontext()
        return self._following(tracer, headers)

    @contextmanager
    def _following(self, tracer: Tracer, headers: Mapping[str, str]) -> Iterator[None]:
        probe = self._scheduler.write_probe
        with tracer.following(headers):
            probe.free += 1  # a place of its own, however many others are measured
            try:
                yield
            finally:
                probe.free -= 1

    def timings(self) -> Timings:
        """How long writes, reads, passes and syncs took. The cheap part of `statistics`."""
        return self._scheduler.timings(self._store.pace.took)

    def statistics(self) -> HostStatistics:
        """Counters of scheduler, log and transport."""
        return HostStatistics(
            self._scheduler.statistics(),
            self._store.statistics(),
            tuple(self._transport.statistics()),
            self._young.looks,
            self._young.max_s * 1e3,
            self.timings(),
            {} if (store := self._scheduler.stalls.store) is None else store.metrics(),
            self._transactions(),
            **self.upper.database_statistics(),
        )

    def __repr__(self) -> str:
        return f"<Host {self.address} {count(len(self.groups), 'group')}>"
