"""A host that lost its data folder, and is started as on its first day.

With an empty folder and nobody to join, a host makes a new cluster. If it was the first one of a cluster
that others have joined since, it must not: it would deny keys of which it knows nothing. It cannot know that.
But the others go on dialing its old address, and their table says whose folder belongs there. So they tell
whoever answers there with another one; and who begins alone listens for a moment first.

Such a word deletes nothing that was written: it may come from hosts that were given up long ago, or told a
wrong address. A lone host with data of its own stops, and a larger cluster goes on.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Final

import cbor2
import trio

from multiraft import cbor
from multiraft.cluster.bootstrap.identity import cluster_of, shares
from multiraft.cluster.bootstrap.state import BootstrapState
from multiraft.cluster.machine.machines import DIRECTORY
from multiraft.cluster.machine.standing import present
from multiraft.cluster.routing.router import Router
from multiraft.engine.host.host import Host
from multiraft.errors import ConfigError, HostClosed, MultiraftError
from multiraft.logs import get_logger
from multiraft.runtime.threads import run_in_thread
from multiraft.types import GroupId

CALL: Final = "cluster-home"
ANSWER_S: Final = 2.0
BARRIER_S: Final = 1.0
LOOK_S: Final = 5.0
"""Between two looks while no link opens: the table may have changed."""
LISTEN_S: Final = 2.0
"""How long who begins alone listens first. No link waits for longer before it is tried again, so whoever runs
and knows better has called by then."""

MARK: Final = "misplaced"
"""A file in the data directory."""

MISPLACED: Final = (
    "another cluster knows this host by another data directory: mount the original, or rejoin with an empty "
    "one. To go on with this data, stop that cluster or remove the host from it"
)
STRANGE: Final = (
    "the joining host has groups of its own that do not belong to this cluster: start it with an empty data "
    "directory, or without --join to keep its data"
)

log = get_logger("multiraft.cluster")


class Home:
    """What others say of this host's address."""

    def __init__(self, host: Host, state: BootstrapState | None, *, joins: bool) -> None:
        self._host, self._state = host, state
        self._told = trio.Event()
        self.joins = joins
        """This host was told whom to join, so it begins nothing."""
        self.taken = ""
        """Why this host begins nothing although it joins nobody. Empty: it may."""
        self._misplaced = ""
        """Why this host's data is not what clients expect at its address."""
        self._is_misplaced = trio.Event()
        self._mark: Path | None = None
        self._may_undo = False
        """This process started with an empty data directory, and created its groups alone."""
        host.answer(CALL, self._hear)

    def use_disk(self) -> None:
        """A simulated host's data directory is no real one."""
        self._mark = Path(self._host.config.data_dir, MARK)

    def misplace(self, reason: str) -> None:
        self._misplaced = reason
        self._is_misplaced.set()

    async def stop_if_misplaced(self, router: Router) -> None:
        """A lone host would deny the keys of the cluster that it should be in. Raises: ConfigError."""
        await self._is_misplaced.wait()
        groups = self._host.groups
        first = [groups[DIRECTORY]] if DIRECTORY in groups else islice(groups.values(), 1)
        # A forced group is alone too, but its former hosts are stale, and must not stop it.
        is_alone = all(len(present(each)) <= 1 and not each.meta.former for each in first)
        if len(router.table.hosts) <= 1 and is_alone:
            if self._mark is not None:
                with suppress(OSError):
                    self._mark.touch()  # not in a thread, as the host would serve meanwhile
            raise ConfigError("data_dir", self._misplaced)

    async def listen_again(self) -> None:
        """Before a host serves again that stopped for being misplaced: a service manager restarts it."""
        if self._mark is not None and await run_in_thread(os.path.exists, self._mark):
            await trio.sleep(LOOK_S + ANSWER_S)
            with suppress(OSError):
                await run_in_thread(self._mark.unlink)

    async def _hear(self, body: bytes) -> bytes:
        """Another host's table has another data folder at this address. Returns what becomes of that."""
        await trio.lowlevel.checkpoint()
        by, cluster = cbor.loads(body)
        if self.joins or cluster_of(self._host) == cluster:
            return cbor2.dumps("it joins this cluster")
        if not self.taken:
            data_dir = self._host.config.data_dir
            reason = (
                f"the cluster of {by} knows this host by another data directory, and {data_dir} was empty, "
                "so no new store is created. Mount the original directory. If it is lost, start this host "
                f"with --join {by} to rebuild it. To create a new store at this address, first run "
                "`multiraft cluster remove` on that cluster"
            )
            if not self._host.groups:
                self.taken = reason
            elif not await self._undo(reason):
                if not self._misplaced:
                    log.error(MISPLACED, cluster_of=by, data_dir=data_dir)
                self.misplace(MISPLACED)
                return cbor2.dumps("it has a cluster of its own")
            log.error(reason)
            self._told.set()
        return cbor2.dumps("it was started with an empty data directory and is waiting")

    async def _undo(self, reason: str) -> bool:
        """Delete the groups that this process created, if no host has joined and nothing was written."""
        groups = [*self._host.groups.values()]
        if self._is_unused():
            self.taken = reason  # refuse new requests first, then wait for those in flight
            for group in groups:
                with trio.move_on_after(BARRIER_S), suppress(MultiraftError):
                    await group.read_barrier()
            if self._is_unused():
                for group in groups:
                    await self._host.remove_group(group.id)
                return True
        self.taken, self._may_undo = "", False
        return False

    def _is_unused(self) -> bool:
        if not self._may_undo or self._state is None or DIRECTORY in self._host.groups:
            return False
        return all(map(self._state.is_empty, self._host.groups.values()))

    async def listen(self, tell: Callable[[str], None]) -> None:
        """Return when this host may begin alone; never, if somebody said that it belongs elsewhere."""
        if not self._host.config.listen.endswith(":0"):  # otherwise no host knows this address yet
            with trio.move_on_after(LISTEN_S):
                await self._told.wait()
            if self.taken:
                tell(self.taken)
                await trio.sleep_forever()
        self._may_undo = True


def belongs(router: Router, id_: int, address: str, groups: Sequence[tuple[GroupId, int]]) -> bool:
    """Whether a host with these groups may join. Those of another cluster would have the same names as others
    here."""
    hosts = router.table.hosts.values()
    return (
        not groups
        or any(each.id == id_ or (each.id == 0 and each.address == address) for each in hosts)
        or shares(router.host, groups)
    )


async def tell_strangers(router: Router) -> None:
    """Tell hosts that answer where the table has others. Again and again, as they may restart."""
    host, told = router.host, set[tuple[str, int]]()
    while True:
        hosts = [*router.table.hosts.values()]
        known = {each.id for each in hosts} | {host.id}
        for row in hosts:
            found = host.met(row.address)
            if not row.id or not found or found in known:
                continue
            with trio.move_on_after(ANSWER_S):
                try:
                    body = cbor2.dumps([host.address, cluster_of(host)])
                    answer = cbor.loads(await host.call(row.address, CALL, body))
                except HostClosed:
                    return
                except MultiraftError:
                    continue  # its link broke
                if (row.address, found) in told:
                    continue
                told.add((row.address, found))
                log.warning(
                    "a host came back with a different data directory",
                    number=row.number,
                    address=row.address,
                    answer=answer,
                )
        with trio.move_on_after(LOOK_S):
            await host.wait_links()
