"""`multiraft serve --hosts N`: a process for each core, which are hosts of one cluster.

Ports and folders are counted up, so each process is a host like any other. The cluster knows their machine,
and keeps copies of a group on different machines. All processes share the addresses that clients dial, and
the kernel divides the connections.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final, Literal

import trio

from multiraft.admin.serve import listening
from multiraft.backoff import Backoff
from multiraft.cli.cpus import usable_cores
from multiraft.cli.exits import REMOVED
from multiraft.config import normalize_address
from multiraft.errors import ConfigError, MultiraftError
from multiraft.kv.config import HOSTS_MAX, ServeConfig
from multiraft.kv.stopping import stop_signals
from multiraft.logs import get_logger
from multiraft.runtime.spawn import python_command, python_environment

PORT_MAX: Final = 65_535
COUNTED: Final = ("listen", "advertise", "http", "http_advertise", "data_dir")
"""Fields that each process has its own value of."""
SOON_S: Final = 10.0
"""A process that ends so soon after its start was told something wrong, or cannot use its data folder."""
AGAIN_S: Final = 1.0
"""Before a process that ended is started again; twice as long each time that it did not last."""
AGAIN_S_MAX: Final = 30.0

log = get_logger("multiraft.kv")


def cores() -> int:
    """Those that this process may use."""
    return min(HOSTS_MAX, usable_cores())


def folder_of(data_dir: str, place: int) -> str:
    """The data folder of the process with this place, from 0 on."""
    return f"{data_dir.rstrip('/')}-{place + 1}" if place else data_dir


def count_for(asked: int | Literal["auto"], data_dir: str) -> int:
    """How many processes run. Hosts that ran here before have copies, and perhaps the majority of them.

    So `auto` starts all of those, also on fewer cores. A number that leaves some out gets a warning.
    """
    before = [place for place in range(1, HOSTS_MAX) if os.path.isdir(folder_of(data_dir, place))]
    if asked == "auto":
        return max(cores(), 1 + max(before, default=0))
    if left := [folder_of(data_dir, place) for place in before if place >= asked]:
        log.warning(
            "some existing hosts are not started, so groups may lack a quorum. Raise --hosts, or delete the "
            "data directories of removed hosts",
            folders=" ".join(left),
        )
    return asked


def check_folders(count: int, data_dir: str) -> None:
    """Raises: ConfigError when `data_dir` is a volume, and further folders would be made beside it."""
    for folder in (folder_of(data_dir, place) for place in range(1, count)):
        if os.path.isdir(data_dir) and not os.path.isdir(folder):
            above = os.path.dirname(os.path.abspath(folder))
            if os.stat(above).st_dev != os.stat(data_dir).st_dev:
                raise ConfigError(
                    "data_dir",
                    f"{folder} would be created outside the volume {data_dir}: use a subdirectory such as "
                    f"{os.path.join(data_dir, 'host')}, or create or mount {folder} yourself",
                )


def command_of(place: int, options: Mapping[str, Any]) -> list[str]:
    """What the process with this place is started with, from 0 on; `options`: those of `multiraft serve`.

    Raises:
        ConfigError: An address has no port of its own to count from.
    """
    listen = counted(options["listen"], place, "listen")
    first = options["advertise"] or options["listen"]
    told: dict[str, Any] = {
        "listen": listen,
        "advertise": options["advertise"] and counted(options["advertise"], place, "advertise"),
        "http": counted(options["http"], 1 + place, "http"),
        "shared-http": options["http"],
        "data-dir": folder_of(options["data_dir"], place),
    }
    if outside := options.get("http_advertise"):  # port 0 stands for each host's own
        is_own = normalize_address(outside).endswith(":0")
        told["http-advertise"] = outside if is_own else counted(outside, 1 + place, "http_advertise")
    redis = [name for name in options if name.startswith("redis")]
    same = (*redis, "cluster_id", "zone", "machine", "capacity")
    told |= {name.replace("_", "-"): options[name] for name in same}
    if place:
        told["join"] = ",".join(filter(None, (normalize_address(first, "listen"), options["join"])))
    else:
        told |= {name: options.get(name) for name in ("peers", "groups", "sample", "join", "restore")}
    given = [f"--{name}={value}" for name, value in told.items() if value is not None]
    settings = {name: value for name, value in options["settings"].items() if name not in COUNTED}
    if options.get("probe_http"):
        settings["probe_http"] = counted(options["probe_http"], place, "probe_http")
    return given + [f"--set={name}={as_toml(value)}" for name, value in settings.items()]


def counted(address: str, more: int, field: str) -> str:
    """The same address, some ports on. Raises: ConfigError."""
    name, _, port = normalize_address(address, field).rpartition(":")
    if not 0 < int(port) <= PORT_MAX - more:
        raise ConfigError(field, f"{address}: with --hosts ports are counted up from this one")
    return f"{name}:{int(port) + more}"


def as_toml(value: object) -> str:
    if isinstance(value, dict):
        return "{" + ",".join(f"{name}={as_toml(each)}" for name, each in value.items()) + "}"
    return json.dumps(value, ensure_ascii=False) if isinstance(value, bool | str) else str(value)


async def check_free(wanted: ServeConfig) -> None:
    """Refuse addresses that another store has, before any process starts.

    The kernel would divide the clients of a shared port between both stores. And new hosts would join
    whoever answers at the first one's address.

    Raises:
        AddressInUse: It names the field.
    """
    redis = wanted.redis and wanted.redis.address
    for field, address in (("listen", wanted.host.listen), ("http", wanted.host.http), ("kv.redis", redis)):
        if address:
            async with listening(address, field):
                pass


async def serve_many(count: int, options: Mapping[str, Any], same: list[str]) -> None:
    """Run all of them until SIGTERM, SIGINT or SIGHUP; then each stops in order, or at once at a second one.

    Args:
        same: Further options of `multiraft serve`, which all of them get.

    Raises:
        MultiraftError: A new one ended right after its start, or all did, or all were removed from their
            cluster. The log has the reason.
    """
    # One that was removed from the cluster, or whose disk is bad, must not keep the others from starting.
    folders = [folder_of(options["data_dir"], place) for place in range(count)]
    new = {place for place, folder in enumerate(folders) if not await trio.Path(folder).is_dir()}
    failed: set[int] = set()

    def ends_all(place: int) -> bool:
        failed.add(place)
        return place in new or len(failed) == count

    commands = [[*command_of(place, options), *same] for place in range(count)]
    first = options["advertise"] or options["listen"]
    siblings = {place: counted(first, place, "listen") for place in range(count)}
    for command in commands:
        command.append(f"--siblings={' '.join(siblings.values())}")
    running: set[trio.Process] = set()

    async def keep_one(place: int) -> None:
        await keep(commands[place], partial(ends_all, place), running)
        failed.add(place)
        log.warning(
            "a host was removed from its cluster and stays stopped; to replace it, delete its data "
            "directory and restart with --join",
            folder=folders[place],
        )
        # Otherwise the machine would never be ready again.
        del siblings[place]
        for command in commands:
            command[-1] = f"--siblings={' '.join(siblings.values())}"
        for process in running:
            assert isinstance(process.stdin, trio.lowlevel.FdStream)
            with suppress(OSError):  # it has exited
                os.write(process.stdin.fileno(), f"{' '.join(siblings.values())}\n".encode())

    with trio.open_signal_receiver(*stop_signals()) as signals:
        async with trio.open_nursery() as beside:
            async with trio.open_nursery() as nursery:
                beside.start_soon(_obey, signals, nursery.cancel_scope, running)
                for place in range(count):
                    nursery.start_soon(keep_one, place)
            beside.cancel_scope.cancel()
    if not nursery.cancel_scope.cancel_called:
        raise MultiraftError(f"all {count} hosts here were removed from their cluster")


async def _obey(signals: AsyncIterator[int], keeping: trio.CancelScope, running: set[trio.Process]) -> None:
    is_second = False
    async for number in signals:
        log.info("stopping all hosts", signal=signal.Signals(number).name)
        for process in running if is_second else ():
            process.kill()  # that loses nothing (stopping.py)
        is_second = True
        keeping.cancel()


async def keep(command: list[str], ends_all: Callable[[], bool], running: set[trio.Process]) -> None:
    """Run a host, again and again. Returns once it was removed from its cluster.

    Once it has lasted, others go on without it, whatever befalls it: a full disk, or a port that is taken.

    Args:
        ends_all: Asked if its first start fails. False: it is tried again all the same.
        running: Has its process while that runs.
    """
    backoff = Backoff(AGAIN_S, AGAIN_S_MAX)
    while True:
        began = trio.current_time()
        # Its part of the clients would wait for its start, and lose their connections if that fails.
        late = ["--shares-late"] if backoff.failures else []
        process = await trio.lowlevel.open_process(
            # It ends with this process, even if that is killed: its standard input ends then.
            [*python_command("multiraft"), "serve", "--watch-stdin", *late, *command],
            stdin=subprocess.PIPE,
            env=python_environment(),
            process_group=0,
        )
        running.add(process)
        try:
            status = await process.wait()
        finally:
            if process.returncode is None:
                process.terminate()
                with trio.CancelScope(shield=True):
                    await process.wait()  # in bounded time: it sees to that itself
            running.remove(process)
        if status == REMOVED:
            return
        if trio.current_time() - began >= SOON_S:
            backoff.reset()
        elif not backoff.failures and status != 0 and ends_all():
            raise MultiraftError(f"the host at {command[0].partition('=')[2]} ended with status {status}")
        pause_s = backoff.failed()
        log.warning("a host exited; restarting it", host=command[0], status=status, after_s=pause_s)
        await trio.sleep(pause_s)
