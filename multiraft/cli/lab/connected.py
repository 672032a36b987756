"""`--connect`: a running cluster, which may hold data that a load must not disturb.

A built-in load has one prefix of its own, and so only one range. To reach other ranges it also puts that
prefix behind single bytes, but only behind a byte that no key begins with: within the application's prefixes,
its scans and feeds would find the load's keys.
"""

from __future__ import annotations

import secrets
import shlex
import sys
from bisect import bisect_right
from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, closing
from functools import partial
from typing import Final

import attrs
import trio

from multiraft import ranges
from multiraft.cli.admin import Api, HostRefused, HostUnreachable
from multiraft.cli.interrupt import cleaning_up
from multiraft.cli.lab.keyspace import Keyspace
from multiraft.cli.lab.plan import Plan
from multiraft.cli.lab.store_loads import total_of
from multiraft.cli.lab.target import Target
from multiraft.cli.output import Progress
from multiraft.cluster.client import cluster_hosts, for_cluster
from multiraft.database_errors import AccessDenied
from multiraft.errors import ConfigError, MultiraftError
from multiraft.failover import is_same_cluster
from multiraft.ranges import display
from multiraft.ranges.model.limits import FIRST_KEY, KEY_BYTES_MAX
from multiraft.ranges.remote.client.hosts import DatabaseHosts
from multiraft.remote.driver import TrioDriver
from multiraft.remote.messages import Greet, ListHosts, Ping
from multiraft.remote.settings import configure

PROBE_S: Final = 6.0
"""For an address to show what it is."""
TIMEOUT_S: Final = 10.0
"""Of the client that prepares and deletes the keys."""


@attrs.frozen
class Answer:
    """What the host at a listed address says of itself and its cluster."""

    address: str
    host: str
    cluster: str
    is_database: bool
    hosts: dict[str, str | None]
    """Client addresses by the names of all hosts."""


async def find_target(plan: Plan, shown: Progress) -> Target:
    """Raises: MultiraftError, unless the listed hosts are of one cluster that can take the plan's load."""
    shown.say("connecting")
    answers, errors = await _ask_all(plan.connect)
    first = answers[0]
    for other in answers:
        if other.is_database != first.is_database or not is_same_cluster(first.cluster, other.cluster):
            raise HostRefused(f"{first.address} and {other.address} belong to different clusters")
    if plan.is_on_store and not first.is_database:
        raise HostRefused(
            f"{first.address} serves your own state machines, and the built-in loads need the database: "
            "give your calls with --workload"
        )
    for error in errors.values():
        print(f"multiraft: warning: {error}", file=sys.stderr)
    metrics = {host: [address] if address else [] for host, address in sorted(first.hosts.items())}
    for each in answers:  # the hosts' own addresses may be out of reach
        metrics.setdefault(each.host, []).append(each.address)
    target = Target(
        addresses=[each.address for each in answers],
        spares=[*errors],
        is_database=first.is_database,
        token=plan.connect[0].token,
        tls=plan.connect[0].certificates,
        metrics=metrics,
    )
    if target.is_database:
        async with _database(target) as db:
            target.boundaries = await _boundaries(db)
            if plan.is_on_store:
                target.keyspace = await choose_keyspace(db, target.boundaries)
                await delete_all(db, target.keyspace)  # a cluster that cannot delete them gets no keys
                print(f"multiraft: {_described(target)}", file=sys.stderr, flush=True)
    return target


async def _ask_all(apis: Sequence[Api]) -> tuple[list[Answer], dict[str, MultiraftError]]:
    """Returns at least one answer, and why the other hosts gave none."""
    answers: dict[str, Answer] = {}
    errors: dict[str, MultiraftError] = {}

    async def ask(api: Api) -> None:
        errors[api.place] = HostUnreachable(
            f"{api.place} did not answer within {PROBE_S:g} s, or is not ready"
        )
        with trio.move_on_after(PROBE_S):
            try:
                answers[api.place] = await _ask(api)
                del errors[api.place]
            except MultiraftError as error:
                errors[api.place] = error

    async with trio.open_nursery() as nursery:
        for api in apis:
            nursery.start_soon(ask, api)
    if not answers:
        raise next((each for each in errors.values() if isinstance(each, HostRefused)), errors[apis[0].place])
    return [answers[api.place] for api in apis if api.place in answers], errors


async def _ask(api: Api) -> Answer:
    await trio.to_thread.run_sync(
        api.probe, abandon_on_cancel=True
    )  # a client would wait for a host to start
    settings = partial(configure, [api.place], token=api.token, tls=api.certificates, timeout_s=PROBE_S / 2)
    for is_database in (True, False):
        driver = TrioDriver()
        hosts = (
            DatabaseHosts(settings(), driver)
            if is_database
            else cluster_hosts(for_cluster(settings()), driver)
        )
        with closing(hosts):
            try:
                await hosts.repeat(Ping())
            except AccessDenied as error:
                raise HostRefused(f"{error}; give the token with --token-file") from None
            except ConfigError as error:
                if error.field != "addresses":
                    raise
                continue
            name, others = api.place, {}
            with trio.move_on_after(PROBE_S / 3):  # a peer may hang
                name = (await hosts.repeat(Greet()))["host"]
                others = await hosts.repeat(ListHosts())
            return Answer(api.place, name, hosts.remote.failover.cluster, is_database, others)
    raise HostUnreachable(f"{api.place} is not the --http address of a `multiraft serve`")


def _database(target: Target) -> AbstractAsyncContextManager[ranges.Database]:
    addresses = [*target.addresses, *target.spares]
    return ranges.connect(addresses, token=target.token, tls=target.tls, timeout_s=TIMEOUT_S)


async def _boundaries(db: ranges.Database) -> list[bytes]:
    found: list[bytes] = []
    while more := await db._backend.boundaries(found[-1] if found else FIRST_KEY, b"\xff" * KEY_BYTES_MAX):
        found += more
    return found


async def choose_keyspace(db: ranges.Database, boundaries: Sequence[bytes]) -> Keyspace:
    """At most one prefix in each range."""
    prefix = b"multiraft-bench-%b/" % secrets.token_hex(6).encode()
    candidates: dict[int, list[int]] = {}
    for byte in range(256):
        candidates.setdefault(bisect_right(boundaries, bytes([byte]) + prefix), []).append(byte)
    candidates.pop(bisect_right(boundaries, prefix), None)
    prefixes = [prefix]

    async def add_unused(first_bytes: Sequence[int]) -> None:
        middle = len(first_bytes) // 2  # an application would rather use the lowest and highest bytes next
        for byte in (*first_bytes[middle:], *first_bytes[:middle]):
            start, end = bytes([byte]), bytes([byte + 1]) if byte < 0xFF else None
            if not [pair async for pair in db.scan(start, end, limit=1)]:
                prefixes.append(start + prefix)
                return

    await total_of(add_unused, candidates.values())
    return Keyspace(sorted(prefixes))


def _described(target: Target) -> str:
    prefixes, count = target.keyspace.prefixes, len(target.boundaries) + 1
    plain = min(prefixes, key=len)
    others = " ".join(f"\\x{each[0]:02x}" for each in prefixes if each != plain)
    also = f", and under that prefix behind each of the bytes {others}" if others else ""
    return f"writing to {len(prefixes):,} of {count:,} ranges, under the prefix {plain.decode()}{also}"


async def delete_all(db: ranges.Database, keyspace: Keyspace) -> None:
    for span in keyspace.spans():  # one at a time: each keeps many batches in flight
        await db.delete_range(*span)


@asynccontextmanager
async def deleting_keys(
    target: Target, credentials: Sequence[str], problems: list[str], shown: Progress
) -> AsyncIterator[None]:
    """Delete the keys of a built-in load after the block, however that ends. Its clients must have gone.

    If some may remain, `problems` says so; after an error or a signal, standard error does.
    """
    has_finished = False
    try:
        yield
        has_finished = True
    finally:
        shown.say("deleting the keys of the load")
        reason: str | None = "it was interrupted"
        with cleaning_up():
            try:
                async with _database(target) as db:
                    await delete_all(db, target.keyspace)
                reason = "a host may still apply some of its writes" if target.may_get_late_writes else None
            except MultiraftError as error:
                reason = str(error)
        if reason is not None:
            words = " ".join(shlex.quote(_escaped(each)) for each in target.keyspace.prefixes)
            options = shlex.join(["--host", target.addresses[0], *credentials])
            problem = (
                f"keys of the load may remain ({reason}). To delete them, run: for prefix in {words}; "
                f'do multiraft delete --prefix "$prefix" {options}; done'
            )
            if has_finished and trio.current_effective_deadline() > -float("inf"):
                problems.append(problem)
            else:
                print(f"multiraft: error: {problem}", file=sys.stderr)


def _escaped(prefix: bytes) -> str:
    """As `multiraft delete` takes it, whatever the first byte is."""
    return f"\\x{prefix[0]:02x}{display.text(prefix[1:])}"
