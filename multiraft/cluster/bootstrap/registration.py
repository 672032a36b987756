"""Keeps the row of a host in the cluster's table true: where it is now, and what fails with it."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

import attrs
import cbor2
import trio

from multiraft import cbor
from multiraft.cluster.bootstrap.identity import CALL, cluster_of
from multiraft.cluster.control.reconciler import ANSWER_S, ANSWER_S_MAX, Reconciler, propose
from multiraft.cluster.machine.machines import DIRECTORY, MOVE
from multiraft.cluster.machine.standing import initial_hosts, is_damaged
from multiraft.cluster.model.site import Site
from multiraft.cluster.routing.router import Router
from multiraft.engine.host.host import Host
from multiraft.errors import HostClosed, MembershipRejected, MultiraftError
from multiraft.logs import get_logger

MOVED: Final = "cluster-moved"
KNOWN: Final = "cluster-known"
PAUSE_S: Final = 0.25
MEET_S: Final = 1.0

log = get_logger("multiraft.cluster")


def answer_hosts(router: Router) -> None:
    """Pass on where hosts are that do not find the directory leader, and say who is in the table."""

    async def moved(body: bytes) -> bytes:
        await put_host(router, *cbor.loads(body))
        return b""

    router.host.answer(MOVED, moved)

    async def known(body: bytes) -> bytes:
        id_, address = cbor.loads(body)
        await router.host.group(DIRECTORY).read_barrier()
        rows = router.table.hosts.values()
        return cbor2.dumps(any(row.id == id_ or (not row.id and row.address == address) for row in rows))

    router.host.answer(KNOWN, known)


async def put_host(router: Router, id_: int, address: str, *site: object) -> object:
    """Put into the table where a host is. Returns its number. Raises: As `propose`."""
    directory = router.host.group(DIRECTORY)
    seen = {each.id for each in router.table.hosts.values() if each.address == address}
    await directory.read_barrier()  # just after a start the table here may be one from before this host came
    if not router.table.hosts and len(initial := initial_hosts(router.host)) > 1:
        await propose(router, "expect", initial)  # first, so that they get the numbers that status has shown
    hosts = router.table.hosts.values()
    there = [each for each in hosts if each.address == address]
    known = [(each.id, each.zone, each.machine, each.capacity) for each in there]
    if known == [(id_, *site)] and address not in there[0].former:
        return there[0].number  # a host that waits to join asks often, and an entry costs all hosts
    takes = any(each.address == address and each.id not in {0, id_} for each in hosts)
    is_known = any(each.id == id_ for each in hosts)
    if not is_known and any(each.id not in {0, *seen} for each in there):
        # The caller may be dead, and that host its replacement. A live caller asks again.
        raise MembershipRejected(f"another host has joined at {address} meanwhile")
    return await propose(router, MOVE if takes and is_known else "host", id_, address, *site)


async def was_given_up(host: Host, others: Sequence[str]) -> bool:
    """Whether a host that never had the table was removed meanwhile. `others`: hosts that have it.

    All its members are removed then, as they also are while it was only away for long; but nobody expects it.
    """
    if not host.groups or any(each.removed is None for each in host.groups.values()):
        return False
    for address in others:
        if (is_known := await is_known_at(host, address, ANSWER_S)) is not None:
            return not is_known
    return False


async def is_known_at(host: Host, address: str, timeout_s: float = ANSWER_S_MAX) -> bool | None:
    """Whether the current table of the host there lists this one. None: it does not say."""
    with trio.move_on_after(timeout_s), suppress(MultiraftError):
        return bool(cbor.loads(await host.call(address, KNOWN, cbor2.dumps([host.id, host.address]))))
    return None


async def register(router: Router, reconciler: Reconciler, site: Site, join: Sequence[str]) -> None:
    """Keep this host's row true, as long as it takes.

    Where all hosts have moved, only those in `join` may know who leads the directory now.
    """
    host = router.host
    while True:
        own = reconciler.own
        row: tuple[Any, ...] = (host.id, host.address, *attrs.astuple(site))
        # Not as a `Site`: what the table has may be what a site refuses, and is to be put right.
        known = None if own is None else (own.address, own.zone, own.machine, own.capacity)
        if own is not None and known == row[1:] and own.address not in own.former:
            return
        try:
            if router.has_table and not is_damaged(host.group(DIRECTORY)):
                await put_host(router, *row)
        except HostClosed:
            return
        except MultiraftError as error:
            log.info("this host's address is not registered yet", reason=str(error))
            for address in join:
                with trio.move_on_after(ANSWER_S), suppress(MultiraftError):
                    # A host of another cluster may have that address now, and would register this one.
                    if cbor.loads(await host.call(address, CALL, b"")) == cluster_of(host):
                        await host.call(address, MOVED, cbor2.dumps(row))
        await trio.sleep(PAUSE_S)


async def meet_moved(router: Router) -> None:
    """Dial hosts that have moved where the table has them now.

    Groups list them where they were. A host that answers is found by all groups that miss it.
    """
    host, met = router.host, dict[int, str]()
    while True:
        for row in [*router.table.hosts.values()]:
            if row.former and row.address not in (host.address, met.get(row.number)):
                with trio.move_on_after(ANSWER_S), suppress(MultiraftError):
                    await host.call(row.address, CALL, b"")
                    met[row.number] = row.address
        await trio.sleep(MEET_S)
