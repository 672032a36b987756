"""The members that the asyncio and blocking proxies have in common."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from contextlib import contextmanager
from functools import partial, wraps
from typing import Any, TypeVarTuple

from multiraft.bridge.proxy import Attribute, Awaited, Iterated, Plain, Proxy
from multiraft.cluster import Cluster
from multiraft.cluster.model.table import HostRow
from multiraft.config import HostConfig
from multiraft.groups.group import Group
from multiraft.host.host import Host
from multiraft.ranges import Database, Item, Seen, Snapshot, Transaction
from multiraft.ranges.model.tokens import IdempotencyKey
from multiraft.ranges.transactions.steps import Steps
from multiraft.served.client import ClusterClient
from multiraft.types import Member

Ts = TypeVarTuple("Ts")


class GroupMembers(Proxy):
    id = Attribute[int](constant=True)
    member_id = Attribute[int](constant=True)
    leader = Attribute[Member | None]()
    members = Attribute[Mapping[int, Member]]()
    at_rest = Attribute[bool]()
    caught_up = Attribute[bool]()
    largest_proposal = Attribute[int]()
    propose = Awaited(Group.propose)
    propose_many = Awaited(Group.propose_many)
    query = Awaited(Group.query)
    read_barrier = Awaited(Group.read_barrier)
    wait_leader = Awaited(Group.wait_leader)
    transfer_leadership = Awaited(Group.transfer_leadership)
    step_down = Awaited(Group.step_down)
    snapshot = Awaited(Group.snapshot)
    add_member = Awaited(Group.add_member)
    remove_member = Awaited(Group.remove_member)
    update_member = Awaited(Group.update_member)
    promote_member = Awaited(Group.promote_member)
    demote_member = Awaited(Group.demote_member)
    change_membership = Awaited(Group.change_membership)
    leave = Awaited(Group.leave)
    merge = Awaited(Group.merge)
    set_key_range = Awaited(Group.set_key_range)
    stale_query = Plain(Group.stale_query)
    status = Plain(Group.status)
    entries = Iterated(Group.entries)
    leadership = Iterated(Group.leadership)


class HostMembers(Proxy):
    id = Attribute[int](constant=True)
    address = Attribute[str](constant=True)
    config = Attribute[HostConfig](constant=True)
    http_address = Attribute[str | None](constant=True)
    disk_full = Attribute[str | None]()
    is_closing = Attribute[bool]()
    removed_from = Attribute[Set[int]]()
    found_groups = Awaited(Host.found_groups)
    remove_group = Awaited(Host.remove_group)
    call = Awaited(Host.call)
    busiest = Awaited(Host.busiest)
    check_group = Awaited(Host.check_group)
    health = Awaited(Host.health)
    heard = Awaited(Host.heard)
    not_ready = Awaited(Host.not_ready)
    wait_links = Awaited(Host.wait_links)
    check_open = Plain(Host.check_open)
    is_silent = Plain(Host.is_silent)
    met = Plain(Host.met)
    now_ms = Plain(Host.now_ms)
    own_member = Plain(Host.own_member)
    taken_into = Plain(Host.taken_into)
    statistics = Plain(Host.statistics)
    timings = Plain(Host.timings)
    events = Iterated(Host.events, lazy=False)


class ClusterMembers(Proxy):
    hosts = Attribute[Mapping[int, HostRow]]()
    propose = Awaited(Cluster.propose)
    propose_many = Awaited(Cluster.propose_many)
    query = Awaited(Cluster.query)
    create_range = Awaited(Cluster.create_range)
    drop_range = Awaited(Cluster.drop_range)
    split = Awaited(Cluster.split)
    merge = Awaited(Cluster.merge)
    move = Awaited(Cluster.move)
    configure = Awaited(Cluster.configure)
    drain = Awaited(Cluster.drain)
    resume = Awaited(Cluster.resume)
    remove_host = Awaited(Cluster.remove_host)
    overview = Awaited(Cluster.overview)
    status = Plain(Cluster.status)
    hosts_of = Plain(Cluster.hosts_of)
    entries = Iterated(Cluster.entries)
    scan = Iterated(Cluster.scan)
    leader_of = Plain(Cluster.leader_of)


class ClusterClientMembers(Proxy):
    propose = Awaited(ClusterClient.propose)
    propose_many = Awaited(ClusterClient.propose_many)
    query = Awaited(ClusterClient.query)
    create_range = Awaited(ClusterClient.create_range)
    drop_range = Awaited(ClusterClient.drop_range)
    entries = Iterated(ClusterClient.entries)
    scan = Iterated(ClusterClient.scan)
    leader_of = Plain(ClusterClient.leader_of)


class DatabaseMembers(Proxy):
    upgraded = Attribute[bool]()
    get = Awaited(Database.get)
    put = Awaited(Database.put)
    delete = Awaited(Database.delete)
    insert = Awaited(Database.insert)
    add = Awaited(Database.add)
    get_many = Awaited(Database.get_many)
    delete_range = Awaited(Database.delete_range)
    batch = Awaited(Database.batch)
    watch = Awaited(Database.watch)
    wait = Awaited(Database.wait)
    scan_page = Awaited(Database.scan_page)
    list_keys = Awaited(Database.list_keys)
    count = Awaited(Database.count)
    clear = Awaited(Database.clear)
    retain_changes = Awaited(Database.retain_changes)
    backup = Awaited(Database.backup)
    now_ms = Plain(Database.now_ms)
    statistics = Plain(Database.statistics)
    scan = Iterated(Database.scan)
    changes = Iterated(Database.changes, lazy=False)

    def _call_function(self, invocation: Sequence[Any], key: IdempotencyKey | None) -> Any:
        if key is None:  # only calls without options take the shortcut
            return self._call(Database.call, self._target, *invocation)
        return self._call(Database.call, self._target, *invocation, idempotency_key=key)

    @contextmanager
    def _steps(
        self, body: Callable[..., Any], args: Sequence[Any], key: IdempotencyKey | None
    ) -> Iterator[Steps]:
        steps = Steps()
        named = wraps(body, (), ())  # an idempotency key is bound to the caller's body
        job = self._portal.start(
            steps.run, lambda step: self._target.transact(named(partial(step)), *args, idempotency_key=key)
        )
        try:
            yield steps
        except BaseException:
            job.cancel()
            raise


class LockMembers(Proxy):
    seen = Attribute[Seen](constant=True)
    token = Attribute[int](constant=True)


class SnapshotMembers(Proxy):
    get = Awaited(Snapshot.get)
    get_many = Awaited(Snapshot.get_many)
    scan = Iterated(Snapshot.scan)


class TransactionMembers(Proxy):
    get_many = Awaited(Transaction.get_many)
    insert = Awaited(Transaction.insert)
    add = Awaited(Transaction.add)
    delete_range = Awaited(Transaction.delete_range)
    get = Awaited(Transaction.get)
    scan = Awaited(Transaction.scan)
    preview_many = Awaited(Transaction.preview_many)
    check = Awaited(Transaction.check)
    _reads = 0
    """Reads that may be running in the trio thread."""

    def put(self, key: bytes, value: bytes, *, ttl: float | None = None) -> None:
        """Replace the whole item by a value, which expires after `ttl` seconds."""
        self._buffer(partial(self._target.put, key, value, ttl=ttl))

    def put_many(self, pairs: Iterable[tuple[bytes, bytes]] | Mapping[bytes, bytes]) -> None:
        """`put` for each pair."""
        for key, value in pairs.items() if isinstance(pairs, Mapping) else pairs:
            self.put(key, value)

    def delete(self, key: bytes) -> None:
        """Delete the item."""
        self._buffer(partial(self._target.delete, key))

    def call(self, function: Callable[[Item, *Ts], Any], key: bytes, *args: *Ts) -> None:
        """Run a function when the transaction commits. If it raises, nothing is applied."""
        self._buffer(partial(self._target.call, function, key, *args))

    def _buffer(self, write: Callable[[], None]) -> None:
        # While the body runs, the trio thread uses the buffer only for the body's reads.
        if self._reads:
            self._portal.evaluate(write)
        else:
            write()
