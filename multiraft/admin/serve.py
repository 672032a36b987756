"""`http`: the address for people and programs. Opens it, and serves an app there beside a host."""

from __future__ import annotations

import ssl
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Final

import attrs
import trio

from multiraft.admin import metrics
from multiraft.admin.front import Front
from multiraft.admin.guard import Guard, host_of
from multiraft.admin.tokens import NO_TOKENS, Tokens
from multiraft.admin.web import HttpApp
from multiraft.config import HostConfig, normalize_address, read_token
from multiraft.engine.host.host import Host
from multiraft.exposure import checked_secrets, is_loopback
from multiraft.logs import get_logger
from multiraft.runtime.exception_groups import ungrouped
from multiraft.runtime.threads import run_in_thread
from multiraft.transport.asgi import HttpServer
from multiraft.transport.listening import listen_on
from multiraft.transport.tls import CLIENT_PROTOCOLS, CertificateWatch, load_tls

CONNECTIONS_MAX: Final = 4096
PROBE_CONNECTIONS_MAX: Final = 32
DRAIN_S: Final = 5.0
"""How long closing waits for requests that are under way."""
SEND_AWAY_S: Final = 9.0
"""Before that, for clients whose requests cannot be repeated."""
POLL_S: Final = 0.05

log = get_logger("multiraft.admin")


@attrs.frozen
class Door:
    """The address, bound, and who may come in."""

    listeners: list[trio.SocketListener]
    guard: Guard
    front: Front
    server: HttpServer
    tls: ssl.SSLContext | None
    """Of `http_tls` or the secret, for whatever else is served to people and programs."""
    certificates: CertificateWatch | None
    probes: HttpServer | None

    @property
    def address(self) -> str:
        """`host:port`, with the real port."""
        return address_of(self.listeners[0])

    async def share(self, address: str) -> None:
        """From now on serve there as well, together with other processes. Raises: AddressInUse."""
        listeners = await listen_on(normalize_address(address, "http"), "http", shared=True)
        self.listeners.extend(listeners)
        self.server.serve_also(listeners)


def address_of(listener: trio.SocketListener) -> str:
    """`host:port`, with the real port."""
    name, port = listener.socket.getsockname()[:2]
    return f"[{name}]:{port}" if ":" in name else f"{name}:{port}"


@asynccontextmanager
async def listening(
    address: str, field: str, *, shared: bool = False
) -> AsyncIterator[list[trio.SocketListener]]:
    """Listen on one more address, as long as the block runs; `shared`: with other processes.

    Raises:
        AddressInUse: It names `field`.
    """
    listeners = await listen_on(normalize_address(address, field), field, shared=shared)
    try:
        yield listeners
    finally:
        for listener in listeners:
            listener.socket.close()


def _credentials(
    config: HostConfig, names: Sequence[str]
) -> tuple[ssl.SSLContext | None, CertificateWatch | None, Tokens]:
    """For the client ports. Blocks. Raises: ConfigError."""
    secrets = checked_secrets(config)
    if config.http_tls is not None:
        tls = load_tls(config.http_tls, "http_tls", CLIENT_PROTOCOLS)
        return tls.server, CertificateWatch(tls), NO_TOKENS
    tokens = Tokens.of(secrets, insecure=config.insecure)
    if not secrets:
        return None, None, tokens
    from multiraft.transport.authority import tls_for_clients  # only these hosts pay for the import

    every = filter(None, (config.listen, config.advertise, config.http, config.http_advertise, *names))
    return (
        tls_for_clients(secrets, {host_of(each).strip("[]").removesuffix(".") for each in every}),
        None,
        tokens,
    )


@asynccontextmanager
async def open_door(
    config: HostConfig, shared: str | None = None, *, data_token: str | None = None, names: Sequence[str] = ()
) -> AsyncIterator[Door]:
    """Bind `config.http`, and read what lets clients in. Until `serving` only probes are answered (front.py).

    Args:
        shared: An address that is served as well, together with other processes.
        data_token: `kv.http_token`.
        names: Further names or addresses that clients dial, for the certificate that follows from a secret.

    Raises:
        ConfigError: A file with credentials cannot be used, or other machines could use `listen` freely.
        AddressInUse: The address cannot be bound.
    """
    assert config.http is not None
    tls, certificates, tokens = await run_in_thread(_credentials, config, names)
    token = config.admin_token
    if config.admin_token_file is not None:
        token = await run_in_thread(read_token, config.admin_token_file)
    async with AsyncExitStack() as stack:
        stack.enter_context(ungrouped())
        listeners = await stack.enter_async_context(listening(config.http, "http"))
        if shared is not None:
            listeners.extend(await listen_on(normalize_address(shared, "http"), "http", shared=True))
        loopback = all(is_loopback(each.socket.getsockname()[0]) for each in listeners)
        front = Front(tokens, (token, data_token))
        server = HttpServer(
            front,
            listeners,
            max_connections=CONNECTIONS_MAX,
            idle_timeout_s=config.http_idle_timeout_s,
            ssl_context=tls,
            on_cleartext=(lambda: None) if tokens.roles else None,  # each request's token decides
        )
        async with trio.open_nursery() as nursery:
            probes = None
            if config.probe_http is not None:
                bound = await stack.enter_async_context(listening(config.probe_http, "probe_http"))
                probes = HttpServer(front.probes_only, bound, max_connections=PROBE_CONNECTIONS_MAX)
                nursery.start_soon(probes.serve)
            if certificates is not None:
                nursery.start_soon(certificates.run)
            nursery.start_soon(server.serve)
            yield Door(
                listeners,
                Guard.of(config, token, tokens, loopback=loopback),
                front,
                server,
                tls,
                certificates,
                probes,
            )
            nursery.cancel_scope.cancel()


@asynccontextmanager
async def serving(
    host: Host,
    app: HttpApp,
    door: Door,
    *,
    not_ready: Callable[[], str | None] = lambda: None,
    warnings: tuple[str, ...] = (),
) -> AsyncIterator[None]:
    """Serve `app` while the block runs; then what is under way may finish, for a while.

    Args:
        not_ready: Why nothing can be served although the host could; None: it can.
        warnings: Risks in the configuration, for the log and `multiraft status`.
    """

    def notes() -> tuple[str, ...]:
        return () if host.disk_full is None else (host.disk_full,)

    host.upper.attach_http(door.address, door.certificates, warnings, not_ready, door.guard.tokens.strangers)
    log.info("http open", address=door.address, tls=door.server.secure, admin=not door.guard.closed)
    for warning in warnings:
        log.warning("insecure configuration", reason=warning)
    door.front.open(app, host.not_ready, partial(metrics.answer, host), notes)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(app.run_beside)
        yield
        door.server.stop_listening()
        if door.probes is not None:
            door.probes.stop_listening()
        with trio.move_on_after(SEND_AWAY_S):
            await app.before_close()
            while app.send_away() and door.server.connections:  # noqa: ASYNC110 - once in a host's life
                await trio.sleep(POLL_S)
        with trio.move_on_after(DRAIN_S):
            await door.server.let_go()
            await app.finish()
        nursery.cancel_scope.cancel()
