"""`open_host`: a host, and its admin API where `config.http` asks for one."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from multiraft.config import HostConfig
from multiraft.engine.host import open as engine
from multiraft.engine.host.factory import AnyFactory, Wrap
from multiraft.engine.host.host import Host
from multiraft.errors import ConfigError
from multiraft.interfaces import Files
from multiraft.runtime.threads import require_trio

if TYPE_CHECKING:
    from multiraft.admin.guard import Guard
    from multiraft.admin.web import HttpApp


@asynccontextmanager
async def open_host(
    config: HostConfig, machines: AnyFactory, *, files: Files | None = None
) -> AsyncIterator[Host]:
    """Open a host and restart every group in its data directory.

    An async context manager. The host is serving, including the admin API on `config.http`, before the block
    starts. On exit, pending work gets `drain_s` to finish and then fails with `HostClosed`. Exceptions are
    never wrapped in an ExceptionGroup.

    Args:
        config: The host's configuration.
        machines: Returns the state machine for a group id. If it has a `batch()` context manager, that is
            entered around all applies of one pass. A required parameter `data_dir` gets the directory as a
            `Path`. If that is its only one, it is called once and returns the factory, whose `close()`, if
            any, is called at the end. The directory is locked from before the one call until after the other.
        files: The file system interface, for fault injection in tests.

    Raises:
        ConfigError: A setting or a file that it names is invalid, or `listen` or `http` is not a loopback
            address and nothing guards it, such as `secret_file`.
        AddressInUse: `listen` or `http` cannot be bound.
        DataDirInUse: Another host has the data directory open.
        ClusterMismatch: The data directory belongs to another cluster.
        CorruptRecord, StorageFailed: The data directory is damaged or unreadable.
    """
    require_trio("open_host")
    if not isinstance(config, HostConfig):
        raise ConfigError("config", f"{config!r} is not a HostConfig")
    async with open_with(config, machines, lambda *_: None, files=files) as host:
        yield host


@asynccontextmanager
async def open_with(
    config: HostConfig,
    machines: AnyFactory,
    install: Callable[[HttpApp, Host, Guard], None],
    *,
    files: Files | None = None,
    wrap: Wrap | None = None,
) -> AsyncIterator[Host]:
    """As `open_host`. `install` may add routes of its own to the admin API, where that is served."""
    if not isinstance(config, HostConfig) or config.http is None:
        async with engine.open_host(config, machines, files=files, wrap=wrap) as host:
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
        async with engine.open_host(config, machines, files=files, wrap=wrap) as host:
            app = make_app(host, door.guard)
            install(app, host, door.guard)
            async with serving(host, app, door):
                yield host
