"""`open_host`: a host, and its admin API where `config.http` asks for one."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from multiraft.config import HostConfig
from multiraft.errors import ConfigError
from multiraft.host import open as engine
from multiraft.host.host import Host
from multiraft.interfaces import Files, MachineFactory
from multiraft.threads import require_trio

if TYPE_CHECKING:
    from multiraft.admin.guard import Guard
    from multiraft.admin.web import HttpApp


@asynccontextmanager
async def open_host(
    config: HostConfig, machines: MachineFactory, *, files: Files | None = None
) -> AsyncIterator[Host]:
    """Open a host: restart every group found in its data folder, and serve other hosts.

    An async context manager. It serves before the block begins; on `config.http`, if set, the admin API.
    When the block ends, pending work may finish for `drain_s`; what is left fails with `HostClosed`, and
    nothing that was acknowledged is lost. Exceptions leave bare, never in an ExceptionGroup.

    Args:
        config: What the host is told.
        machines: Called with a group id for each group's state machine. If it also has a `batch()` context
            manager, that is entered around all applies of one pass.
        files: The operating system's files, for tests that hold or fail them.

    Raises:
        ConfigError: A field's value, or a file that it names, cannot be used; or `http` is no loopback
            address, and there is neither a token nor TLS to know the admin API's clients by.
        AddressInUse: `listen` or `http` cannot be bound.
        DataDirInUse: Another open host has the data folder.
        ClusterMismatch: The data folder belongs to another cluster.
        CorruptRecord, StorageFailed: The data folder is damaged, or does not read.
    """
    require_trio("open_host")
    async with open_with(config, machines, lambda *_: None, files=files) as host:
        yield host


@asynccontextmanager
async def open_with(
    config: HostConfig,
    machines: MachineFactory,
    install: Callable[[HttpApp, Host, Guard], None],
    *,
    files: Files | None = None,
) -> AsyncIterator[Host]:
    """As `open_host`. `install` may add routes of its own to the admin API, where that is served."""
    if not isinstance(config, HostConfig) or config.http is None:
        async with engine.open_host(config, machines, files=files) as host:
            yield host
        return
    # Here, as a program that serves nothing would take a fifth longer to start.
    from multiraft.admin.app import make_app
    from multiraft.admin.guard import OPEN_ADDRESS
    from multiraft.admin.serve import open_door, serving

    async with open_door(config) as door:
        if door.guard.closed:
            raise ConfigError("http", f"{config.http} is open to others: {OPEN_ADDRESS}")
        # This lets exceptions out bare, those of the nursery below included.
        async with engine.open_host(config, machines, files=files) as host:
            app = make_app(host, door.guard)
            install(app, host, door.guard)
            async with serving(host, app, door):
                yield host
