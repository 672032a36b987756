"""Whether the hosts that this one is told to join belong to its own cluster.

A host's cluster stands in its data folder. A host that is given another cluster's addresses stays in its own
cluster, and logs an error: the folder may be the wrong one, or the addresses.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import cbor2
import trio

from multiraft import cbor
from multiraft.cluster.machine.machines import DIRECTORY
from multiraft.cluster.machine.standing import is_blank, own_groups, present
from multiraft.cluster.survey import library_at
from multiraft.engine.groups.later import Later
from multiraft.engine.host.host import Host
from multiraft.errors import ClusterMismatch, HostClosed, MultiraftError
from multiraft.label import Label
from multiraft.logs import get_logger
from multiraft.runtime.library_version import are_alike
from multiraft.runtime.tasks import run_each
from multiraft.types import GroupId

CALL: Final = "cluster-which"
WAS_IN: Final = "cluster-was-in"
RUNS: Final = "cluster-runs"
PROGRAM: Final = "a program with state machines of its own"
"""What a host of `open_cluster` runs. Two such programs differ by their labels."""
WITH_LABEL: Final = b"label"
"""The body of a `RUNS` call. Without it, a host of 0.7 tells neither its label nor the cluster's hosts."""
AGAIN_S: Final = 5.0
ANSWER_S: Final = 2.0
ALONE: Final = -1
"""The cluster of a host that has groups, no directory, and nothing in common with who asks."""

OTHER: Final = (
    "this host's data directory belongs to another cluster than the one in `join`, and it stays there. "
    "Correct the addresses, or keep that directory and use an empty data directory to join"
)
FORCED: Final = (
    "the directory group was recovered with force-new on the host in `join`. Keep the data directory. On "
    f"each host with the old group, run `multiraft remove {DIRECTORY}` and restart with --join"
)

log = get_logger("multiraft.cluster")


def tell_which(host: Host, runs: str) -> None:
    """Have others be told which cluster this host is in, and what it runs."""

    async def which(body: bytes) -> bytes:
        await trio.lowlevel.checkpoint()
        own = cluster_of(host)
        if own is None and body and own_groups(host) and not shares(host, cbor.loads(body)):
            own = ALONE
        return cbor2.dumps(own)

    def what(_: bytes) -> Later:
        directory = host.groups.get(DIRECTORY)
        hosts = [] if directory is None else [each.address for each in present(directory)]
        return Later.of("\0".join([runs, host.upper.label.encode(), *hosts]).encode())

    host.answer(CALL, which)
    host.answer(WAS_IN, lambda body: Later.of(cbor2.dumps(_was_in(host, *cbor.loads(body)))))
    host.answer(RUNS, what)


async def _ask_runs(host: Host, address: str) -> tuple[str, Label, list[str]]:
    runs, label, *hosts = (await host.call(address, RUNS, WITH_LABEL)).decode(errors="replace").split("\0")
    return runs, Label.decode(label, f"the label of {address}"), hosts


async def check_alike(host: Host, runs: str, address: str) -> Label:
    """Before this host asks to be let in. One of its proposals would stop the others' groups for good.

    Returns the label there.

    Raises:
        ClusterMismatch: The host there runs something else.
        HostUnreachable, OutcomeUnknown: It does not say.
    """
    other, label, hosts = await _ask_runs(host, address)
    if other != runs:
        raise ClusterMismatch(
            f"the host at {address} runs {other}, and this one {runs}: name hosts of its own kind in `join`"
        )
    if (owner := host.upper.label.other_application(label)) and not await _is_renamed(host, label, hosts):
        raise ClusterMismatch(f"the host at {address} runs {owner}")
    if reason := await why_other_library(host, address, label):
        raise ClusterMismatch(reason)
    return label


async def why_other_library(host: Host, address: str, label: Label | None = None) -> str | None:
    """A refusal, if the host there has another `library_version`. Raises: The errors of `Host.call`."""
    own = host.upper.label.library
    if not own and label and label.library.startswith("SQLite ") and " (build " in label.library:
        import sqlite3  # only `SqliteMachine` names a build, and this host has made no machine yet

        own = f"SQLite {sqlite3.sqlite_version}"
    if not own:
        return None
    other = (label or (await _ask_runs(host, address))[1]).library or await library_at(host, address)
    if are_alike(own, other):
        return None
    return (
        f"the host at {address} runs {other}, and this one {own}, so replicas would differ. Install {other} "
        "here, or change the version while all hosts are stopped: see docs/upgrading.md"
    )


async def _is_renamed(host: Host, old: Label, hosts: Sequence[str]) -> bool:
    """Whether a rolling deploy has reached one of these hosts: it has both the old name and this host's."""

    async def ask(address: str) -> None:
        with suppress(MultiraftError):
            label = (await _ask_runs(host, address))[1]
            if all(
                {*each.application} & {*label.application} and not each.other_application(label)
                for each in (old, host.upper.label)
            ):
                found.cancel()

    with trio.CancelScope() as found:
        await run_each(ask, hosts, ANSWER_S)
    return found.cancel_called


async def why_unlike(host: Host, runs: str, peers: Sequence[str]) -> str | None:
    """Why not to bootstrap with these hosts. All of them wait, as none can tell which one is wrong."""
    for address in peers:
        try:
            with trio.fail_after(2 * ANSWER_S + host.config.leader_wait_s):
                await check_alike(host, runs, address)
        except HostClosed:
            raise
        except (MultiraftError, trio.TooSlowError) as error:
            return str(error) or f"{address} does not answer"
    return None


def cluster_of(host: Host) -> int | None:
    """No two clusters have the same. None: it is in none yet."""
    group = host.groups.get(DIRECTORY)
    return None if group is None or is_blank(group) else group.generation


def shares(host: Host, groups: Sequence[tuple[GroupId, int]]) -> bool:
    """Whether one of these groups, by id and generation, is here."""
    return any(id_ in host.groups and host.groups[id_].generation == generation for id_, generation in groups)


async def compare(host: Host, join: Sequence[str], tell: Callable[[str], None]) -> None:
    """Ask each of these hosts once which cluster it is in. If not in this host's, log and `tell` that."""
    own = cluster_of(host)
    left = [address for address in join if address != host.address]
    while own is not None and left:
        for address in [*left]:
            with trio.move_on_after(ANSWER_S):
                try:
                    other = cbor.loads(await host.call(address, CALL, cbor2.dumps(own_groups(host))))
                except HostClosed:
                    return
                except MultiraftError:
                    continue
                if other is not None:
                    if other != own:
                        said = FORCED if await _was_forced(host, address) else OTHER
                        log.error(said, join=address, data_dir=host.config.data_dir)
                        directory = host.groups.get(DIRECTORY)
                        if directory is None or other not in directory.meta.former:  # or that host is stale
                            tell(said)
                    left.remove(address)
        await trio.sleep(AGAIN_S)


async def _was_forced(host: Host, address: str) -> bool:
    """Whether the host there was in this one's cluster once."""
    asked = cbor2.dumps([cluster_of(host), own_groups(host)])
    try:
        return bool(cbor.loads(await host.call(address, WAS_IN, asked)))
    except MultiraftError:
        return False


def _was_in(host: Host, cluster: int, groups: Sequence[tuple[GroupId, int]]) -> bool:
    """The host where the directory was forced remembers the one before. Others may still share groups."""
    directory = host.groups.get(DIRECTORY)
    return (directory is not None and cluster in directory.meta.former) or shares(host, groups)
