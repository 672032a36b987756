"""A host of the key-value store: `multiraft serve`.

Hosts that begin a store together have to agree on its first groups: one, unless they are told
otherwise. So the first group remembers what it was begun with. From then on the groups know their
keys themselves, divide and unite, and what a host is told of groups does not matter any more.
"""

from __future__ import annotations

import math
import os
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress

import attrs
import cbor2
import structlog
import trio

from multiraft.admin.front import Front
from multiraft.admin.guard import OPEN_ADDRESS
from multiraft.admin.serve import Door, address_of, listening, open_door, serving
from multiraft.cluster.dismissal import REMOVAL_S, Dismissed, check_kept
from multiraft.cluster.machines import DIRECTORY, machines_of
from multiraft.cluster.open import KNOWN_S, Cluster, running
from multiraft.cluster.site import Site
from multiraft.cluster.standing import is_member, key_range
from multiraft.config import HostConfig
from multiraft.counts import count
from multiraft.errors import ConfigError, HostClosed, MemberForgotten, MultiraftError
from multiraft.groups.group import Group
from multiraft.host.host import Host
from multiraft.host.open import open_host
from multiraft.interfaces import StateMachine
from multiraft.kv.access import access_warnings, key_guard
from multiraft.kv.commands import GetClaim, List, encode_claim
from multiraft.kv.config import DEFAULT_GROUPS, HttpAccess, RedisPort
from multiraft.kv.earlier import begun_with, claimed, keyless, tell_keys
from multiraft.kv.far import open_store
from multiraft.kv.founding import DirectoryFounding, say_address
from multiraft.kv.http import REQUEST_TIMEOUT_S, make_app
from multiraft.kv.machine import KeyValueMachines
from multiraft.kv.ranges import FIRST_GROUP, Ranges
from multiraft.kv.redis.port import open_port
from multiraft.kv.rocks import FOLDER, TABLE_BYTES
from multiraft.kv.single import open_singles
from multiraft.kv.stopping import Stopping
from multiraft.kv.store import LocalStore
from multiraft.threads import run_in_thread
from multiraft.types import GroupId, KeyRange, Member

CLAIM_RETRY_S = 1.0
CONFIRM_S = 5.0
EMPTY = "start this host with an empty data folder and --join ADDRESS: it gets its copies back"
BEGUN_POLL_S = 0.1
ASK_S = 1.0
RANGES_CALL = "kv-ranges"
RANGES = "ranges (--groups)"
"""The note that other hosts have to share before groups begin, beside the list of members."""
RUNS = "the key-value store"

log = structlog.get_logger("multiraft.kv")


@attrs.frozen
class Served:
    """A host of the store that is up."""

    host: Host
    http: str
    """`host:port` of the HTTP API, with the real port."""
    redis: str | None = None
    """The same of the port for Redis' clients, if there is one."""


async def serve_kv(
    config: HostConfig,
    *,
    groups: int = DEFAULT_GROUPS,
    members: Sequence[Member] = (),
    ranges: Ranges | None = None,
    join: bool | Sequence[str] = False,
    redis: RedisPort | None = None,
    access: HttpAccess | None = None,
    site: Site | None = None,
    shared_http: str | None = None,
    shares_late: bool = False,
    task_status: trio.TaskStatus[Served] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve until SIGTERM, SIGINT or SIGHUP, then stop cleanly, and in bounded time (stopping.py).

    Needs the main thread, as signals arrive there; `open_kv` does not.

    Args:
        config: `http` must be set.
        groups: Number of groups that a new store begins with when `ranges` is not given: they divide
            the space of bytes evenly. Default: 1.
        members: Members of every group, the same on every host; `members_of` makes them from
            addresses. Default: this host alone.
        ranges: How a new store's keys are divided, the same on every host.
        join: Addresses of hosts whose cluster this one joins; it learns all else from them. True: make no
            groups here, for somebody has this host join those of others one by one. Default: make what is
            missing.
        redis: Where to serve clients of Redis, too. Default: nowhere.
        access: Who may use `/kv`. Default: any client that reaches `http`.
        site: Where this host stands, for a cluster that others join. Default: no zone, this machine.
        shared_http: Where the store is served as well, together with other processes of this machine, which
            then share the port for Redis' clients, too. The host stops when it is removed from its cluster.
            Default: nowhere.
        shares_late: Not before this host serves: the others answer there meanwhile. Default: from its start.
        task_status: Started with `Served` when the HTTP API is up.

    Raises:
        ConfigError: It shares a port, and was removed from its cluster meanwhile.
        MultiraftError: As `open_kv`.
    """
    stopping = Stopping(config.drain_s, once=shared_http is not None)
    with stopping.listening(), stopping.scope:
        async with open_kv(
            config,
            groups=groups,
            members=members,
            ranges=ranges,
            join=join,
            redis=redis,
            access=access,
            site=site,
            shared_http=shared_http,
            shares_late=shares_late,
        ) as served:
            log.info("serving", http=served.http, hosts=served.host.address, redis=served.redis)
            stopping.up = True
            task_status.started(served)
            # One that was removed would keep its part of a shared port's clients, and send them astray.
            while not stopping.asked.is_set() and not (shared_http and served.host.dismissed):
                with trio.move_on_after(REMOVAL_S if shared_http else math.inf):
                    await stopping.asked.wait()
        if served.host.dismissed and not stopping.asked.is_set():
            raise Dismissed("data_dir", served.host.dismissed)


@asynccontextmanager
async def open_kv(
    config: HostConfig,
    *,
    groups: int = DEFAULT_GROUPS,
    members: Sequence[Member] = (),
    ranges: Ranges | None = None,
    join: bool | Sequence[str] = False,
    redis: RedisPort | None = None,
    access: HttpAccess | None = None,
    site: Site | None = None,
    shared_http: str | None = None,
    shares_late: bool = False,
) -> AsyncIterator[Served]:
    """A host of the store that serves as long as the block runs. Arguments as for `serve_kv`.

    Raises:
        ConfigError: `http` is not set, or the cluster's keys are divided in another way.
        AddressInUse: `http`, `listen` or `redis` cannot be bound.
        NotMember: This host's address is not among the members'.
        MultiraftError: What `open_host` raises, or what stopped the host later.
    """
    if config.http is None:
        raise ConfigError("http", "is required: the store is served there")
    division = Ranges.even(groups) if ranges is None else ranges
    if redis is not None and shared_http is None:
        # It is served last. If the port is taken, this host must not have begun or joined a cluster by then.
        async with listening(redis.address, "kv.redis"):
            pass
    machines = _machines(config)
    try:
        # open_host lets exceptions out bare, those of the nurseries below included.
        async with (
            open_door(config, None if shares_late else shared_http) as door,
            open_host(config, machines_of(machines, _as_it_is)) as host,
        ):
            host.watch_store(machines.database)
            spans: dict[GroupId, KeyRange] = {}
            # Groups that were made before there was a directory do not know their keys themselves.
            cluster = Cluster(host, lambda group: key_range(group) or spans.get(group.id), RUNS)
            site = site or Site()
            check_kept(host)
            division = told = await begun_with(host, division)
            cluster.home.joins = join is not False
            cluster.overseer.starting = True
            async with running(cluster, site, () if isinstance(join, bool) else join):
                if not isinstance(join, bool):
                    division = await _join(cluster, join, site, door.front)
                first = division.groups
                if join is False:
                    standing = _standing(cluster)
                    if standing is None:
                        _check_division(host, division)
                    else:
                        division, first = standing, ()
                if join is not True:
                    spans.update(division.spans())
                claim = _Claim(
                    cluster,
                    site,
                    division,
                    told,
                    members,
                    spans,
                    first=first,
                    join=join is not False,
                    confirmed=not isinstance(join, bool),
                )
                await claim.begin_alone(door.front)
                async with (
                    open_store(cluster, Ranges() if join is True else division, machines) as store,
                    _serving(store, claim, door, redis, access, shared=shared_http is not None) as served,
                ):
                    cluster.overseer.starting = False
                    if shares_late and shared_http is not None:
                        await door.share(shared_http)
                    yield served
    finally:
        machines.close()


def _machines(config: HostConfig) -> KeyValueMachines:
    table_bytes = min(TABLE_BYTES, config.segment_bytes // 2)
    return KeyValueMachines(os.path.join(config.data_dir, FOLDER), table_bytes=table_bytes)


def _as_it_is(machine: StateMachine) -> StateMachine:
    """The store's machines look at the keys in their commands themselves."""
    return machine


async def _join(cluster: Cluster, addresses: Sequence[str], site: Site, front: Front) -> Ranges:
    """Be in the cluster of these hosts, and learn how it divides its keys. Both may be here already."""
    again = cluster.router.has_table
    if not again:
        await cluster.enter(addresses, site, front.tell)
    with trio.move_on_after(KNOWN_S if again else math.inf):
        while not cluster.router.table.complete:  # noqa: ASYNC110 - it comes with the directory's log
            await trio.sleep(BEGUN_POLL_S)
    while (standing := _standing(cluster)) is None:
        front.tell("its table of the cluster's groups is not whole: the directory needs a quorum for that")
        await trio.sleep(BEGUN_POLL_S)
    return standing


@asynccontextmanager
async def _serving(
    store: LocalStore,
    claim: _Claim,
    door: Door,
    redis: RedisPort | None,
    access: HttpAccess | None,
    *,
    shared: bool,
) -> AsyncIterator[Served]:
    host = store.host
    access = access or HttpAccess()
    guard = await run_in_thread(key_guard, host.config, access, door.guard)
    warnings = access_warnings(host.config, access, redis, loopback=door.guard.loopback)
    app = make_app(store, door.guard, key_guard=guard, not_ready=claim.not_ready)
    if door.guard.closed:
        log.warning("the admin API is closed", http=door.address, reason=OPEN_ADDRESS)
    async with (
        serving(host, app, door, not_ready=claim.lacking, warnings=warnings),
        open_singles(
            store,
            door.server,
            not_ready=claim.not_ready,
            timeout_s=REQUEST_TIMEOUT_S,
            follow_trace=host.follow_trace,
            guard=guard,
            replies=app.replies,
        ),
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(claim.check, store)
        if redis is None:
            yield Served(host, door.address)
        else:
            async with (
                listening(redis.address, "kv.redis", shared=shared) as listeners,
                open_port(
                    store,
                    [each.socket.fileno() for each in listeners],
                    password=redis.password,
                    split_transactions=redis.split_transactions,
                    tls=door.tls,
                    not_ready=claim.not_ready,
                ),
            ):
                yield Served(host, door.address, address_of(listeners[0]))
        nursery.cancel_scope.cancel()


def _standing(cluster: Cluster) -> Ranges | None:
    """How keys are divided in a store that was begun, as its table and its groups know; None: they do not."""
    table = cluster.router.table
    rows = {row.id: row.key_range for row in table.in_order()}
    if table.complete:
        return Ranges.of(rows)
    groups = cluster.host.groups.values()
    here = {group.id: key_range(group) for group in groups if group.id != DIRECTORY}
    whole = Ranges.whole(here)
    if whole is not None or not _can_ask(cluster):
        return whole
    return Ranges.of(rows | {group: keys for group, keys in here.items() if keys is not None}) or Ranges()


def _can_ask(cluster: Cluster) -> bool:
    """Whether all keys are found although the table is not whole: the directory may have lost its quorum.

    A group that is asked for a key of another says so, and hosts ask around. But groups of earlier versions
    take any key for theirs. The table is whole before it has settings, and those groups do not divide.
    """
    host, router = cluster.host, cluster.router
    return router.has_table and (
        router.table.settings is not None
        or (any(key_range(group) is not None for group in host.groups.values()) and not keyless(host))
    )


def _check_division(host: Host, ranges: Ranges) -> None:
    """Before anything is made: a division that is known to be wrong must not make groups."""
    if claimed(host) not in {None, ranges.fingerprint()}:
        raise _other_division()


class _Claim:
    """Begins the groups with the other hosts, and has the cluster confirm that all divide the keys alike."""

    def __init__(
        self,
        cluster: Cluster,
        site: Site,
        ranges: Ranges,
        told: Ranges,
        members: Sequence[Member],
        spans: dict[GroupId, KeyRange],
        *,
        first: Sequence[GroupId],
        join: bool,
        confirmed: bool,
    ) -> None:
        """`first`: the groups to begin. Once all were, some may have been taken into others.

        `told`: what the settings, or the folder, say that the store began with.
        """
        self._told = told
        self.ranges = ranges
        self._first = first
        self._spans = spans
        self._cluster = cluster
        self._host = host = cluster.host
        self._members = list(members) or [Member(1, host.address)]
        # Where there is a directory all groups were begun, and those that are not here have moved: begun
        # again, they would be others of the same name.
        self._begins = not join and DIRECTORY not in host.groups
        self._mine = claimed(host) or told.fingerprint()
        self._notes = {RANGES: self._mine.hex()}
        self._directory = None if confirmed else DirectoryFounding(cluster, site)
        self._waits = ""
        """What the groups wait for before they begin here."""
        self._confirmed = confirmed
        self._learns = join and not confirmed
        """This host learns how the keys are divided from the hosts that give it groups."""
        self._store: LocalStore | None = None
        host.answer(RANGES_CALL, self._tell_ranges)

    def not_ready(self) -> str | None:
        if self._host.dismissed:
            return self._host.dismissed
        taken = self._cluster.home.taken
        if taken and (len(self._members) == 1 or self._has_nothing()):
            return taken  # a host that begins with others counts on what these say
        if self._confirmed:
            return None
        if FIRST_GROUP not in self._host.groups:
            if self._begins:
                return f"the groups are not begun yet: {self._waits or 'the other hosts are being asked'}"
            if DIRECTORY in self._host.groups:
                return "the table of the cluster's groups is not here yet"
            return f"group {FIRST_GROUP} is not on this host, which has to join it first (multiraft join)"
        return "the cluster has not confirmed yet how keys are divided; it needs a quorum for that"

    def _has_nothing(self) -> bool:
        first = self._host.groups.get(FIRST_GROUP)
        return first is None or bool(first.meta.forgotten)

    def lacking(self) -> str | None:
        """As `not_ready`, for load balancers."""
        reason = self.not_ready()
        if reason is not None or self._cluster.router.has_table:  # with that, others are asked
            return reason
        groups = self._host.groups
        removed = sum(id_ in groups and groups[id_].removed is not None for id_ in self.ranges.groups)
        if not removed:
            return None
        groups_left = count(removed, "group")
        return f"this host was removed from {groups_left}, which it has to join again (multiraft join)"

    async def begin_alone(self, front: Front) -> None:
        """Make the groups now if there is nobody to ask, and refuse a list without this host.

        Raises:
            NotMember: Groups are missing, and this host is not in the list of those that make them.
        """
        if not self._begins:
            return
        missing = any(group not in self._host.groups for group in self._first)
        if len(self._members) == 1:
            if not self._host.groups:
                await self._cluster.home.listen(front.tell)
                self._cluster.home.take_back = self._take_back
            await self._begin()
            await say_address(self._host)
            first = self._host.groups.get(FIRST_GROUP)
            if first is not None and len(first.members) == 1:
                with trio.move_on_after(CONFIRM_S):  # nobody else has a say, so the first request is served
                    await self._claim()
        elif missing:
            self._host.own_member(self._members)

    async def _take_back(self, reason: str) -> bool:
        """Forget the groups that this start began, if nothing was ever written to them."""
        home, groups = self._cluster.home, [*self._host.groups.values()]
        if not self._is_used(groups):
            home.taken = reason  # requests are refused from here on
            for group in groups:  # for those that were taken before
                with trio.move_on_after(ASK_S), suppress(MultiraftError):
                    await group.read_barrier()
            if not self._is_used(groups):
                for group in groups:
                    await self._host.remove_group(group.id)
                return True
        home.taken, home.take_back = "", None
        return False

    def _is_used(self, groups: Sequence[Group]) -> bool:
        """Whether others have joined, or somebody has written anything."""
        # `machine` is asked itself, as a group may have been stopped by others that know its member.
        return DIRECTORY in self._host.groups or any(group.machine.query(List(count=1)) for group in groups)

    async def check(self, store: LocalStore) -> None:
        """Raises: ConfigError when the cluster divides the keys in another way."""
        self._store = store
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._begin_all)
            if self._learns:
                with suppress(HostClosed):
                    await self._learn(store)
            else:
                await self._claim()
            for ranges in (self._told, self.ranges):
                await tell_keys(self._host, ranges)

    async def _learn(self, store: LocalStore) -> None:
        """Take the division of the hosts that this one shares groups with."""
        ranges: Ranges | None = None
        while ranges is None:
            if self._has_no_keys():
                # The groups were made by hand, or by an earlier version: the settings say it, and the first
                # group has to agree.
                await self._claim()
                ranges = self.ranges
            elif (ranges := self._by_table() or await self._ask_others()) is None:
                await trio.sleep(BEGUN_POLL_S)
        self.ranges = ranges
        self._spans.update(ranges.spans())
        store.begin_with(ranges)
        while FIRST_GROUP not in self._host.groups and self._by_table() is None:  # noqa: ASYNC110 - by hand
            await trio.sleep(BEGUN_POLL_S)
        self._confirmed = True

    def _by_table(self) -> Ranges | None:
        """Where there is a directory, any of the groups may have left this host."""
        return _standing(self._cluster) if self._cluster.router.has_table else None

    async def _ask_others(self) -> Ranges | None:
        groups = self._host.groups.values()
        own = Ranges.whole({group.id: key_range(group) for group in groups if group.id != DIRECTORY})
        if own is not None:
            return own  # all groups are here, and say it themselves
        members = {each.address for group in groups for each in group.members.values()}
        for address in sorted(members - {self._host.address}):
            with trio.move_on_after(ASK_S):
                try:
                    told = cbor2.loads(await self._host.call(address, RANGES_CALL, b""))
                except HostClosed:
                    raise
                except MultiraftError:
                    continue
                if told is not None:
                    boundaries, ids = told
                    return Ranges(boundaries, tuple(ids))
        return None

    def _has_no_keys(self) -> bool:
        """Whether the first group is here and does not know its keys."""
        first = self._host.groups.get(FIRST_GROUP)
        # A member that was only just joined knows nobody, and may get keys with the others.
        return first is not None and first.failed is None and bool(first.members) and key_range(first) is None

    async def _tell_ranges(self, _: bytes) -> bytes:
        await trio.lowlevel.checkpoint()
        if self._store is None or not self._confirmed:
            return cbor2.dumps(None)
        ranges = self._store.ranges
        return cbor2.dumps([list(ranges.boundaries), list(ranges.ids)])

    async def _begin_all(self) -> None:
        """The groups, and a directory once somebody needs one."""
        if self._begins and len(self._members) > 1:
            await self._begin()
        if self._directory is not None:
            await self._directory.run()

    async def _begin(self) -> None:
        def tell(text: str) -> None:
            self._waits = text

        try:
            spans = self.ranges.spans()
            await self._host.found_groups(
                self._first, self._members, notes=self._notes, key_ranges=spans, tell=tell
            )
        except HostClosed:
            return
        except ConfigError as error:
            raise _other_division() if error.field == RANGES else error from None

    async def _claim(self) -> None:
        standing: object = self._mine if self._confirmed else None
        told = ""
        while standing is None:
            group = self._host.groups.get(FIRST_GROUP)
            others_know = self._cluster.router.table.complete or _can_ask(self._cluster)
            if others_know and (group is None or not is_member(group)):
                break  # the first group has moved, or is on its way
            if group is None:
                await trio.sleep(BEGUN_POLL_S)
                continue
            try:
                standing = group.stale_query(GetClaim())
                if standing is None:
                    standing = await group.propose(encode_claim(self._mine))
            except HostClosed:
                return
            except MultiraftError as error:
                if str(error) != told:
                    told = str(error)
                    more = {"instead": EMPTY} if isinstance(error, MemberForgotten) else {}
                    log.warning("still starting", reason=told, **more)
                await trio.sleep(CLAIM_RETRY_S)
        if standing not in {None, self._mine}:
            raise _other_division()
        self._confirmed = True


def _other_division() -> ConfigError:
    return ConfigError(
        "ranges",
        "this store divides its keys over groups in another way. Give this host the --groups that the store "
        "began with, and its --sample or `boundaries` if it had any; a host with an empty folder needs only "
        "--join ADDRESS",
    )
