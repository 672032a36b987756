"""Refuses a host whose ports other machines could use without credentials."""

from __future__ import annotations

import ipaddress
import socket
from typing import Final

from multiraft.config import HostConfig, normalize_address
from multiraft.errors import ConfigError
from multiraft.secret import read_secrets

ADVICE: Final = (
    "Run `multiraft secret new FILE` once, copy the file to every host, and set secret_file (--secret-file). "
    "To upgrade a running cluster, also set insecure (--insecure) until all its hosts and clients have "
    "credentials"
)


def is_loopback(host: str) -> bool:
    """Whether `host`, an IP address with or without brackets, is one of this machine alone."""
    try:
        address = ipaddress.ip_address(host.strip("[]").partition("%")[0])
    except ValueError:
        return False
    mapped = getattr(address, "ipv4_mapped", None)
    return (mapped or address).is_loopback


def is_local(address: str) -> bool:
    """Whether only this machine reaches a listener at `host:port`. Blocks on the resolver."""
    name = normalize_address(address).rpartition(":")[0].strip("[]")
    try:
        found = socket.getaddrinfo(name, 0, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        return False  # it may resolve by the time that it is bound
    return all(is_loopback(str(each[4][0])) for each in found)


def _require_closed_listen(config: HostConfig) -> None:
    """Blocks on the resolver. Raises: ConfigError."""
    if not (config.secret_file or config.tls or config.insecure or is_local(config.listen)):
        reason = f"whoever reaches {config.listen} could join the cluster and take all data. {ADVICE}"
        raise ConfigError("listen", reason)


def require_closed_ports(config: HostConfig, token: str | None, shared_http: str | None = None) -> None:
    """For a host that serves data on `http`, with `token` as its `kv.http_token`. Raises: ConfigError."""
    _require_closed_listen(config)
    if config.secret_file or config.http_tls or config.insecure or token:
        return
    for address in filter(None, (config.http, shared_http)):
        if not is_local(address):
            raise ConfigError("http", f"whoever reaches {address} could read and delete all data. {ADVICE}")


def checked_secrets(config: HostConfig) -> tuple[bytes, ...]:
    """The host's secrets, if any. Call it before anything is written. Blocks. Raises: ConfigError."""
    _require_closed_listen(config)
    return () if config.secret_file is None else read_secrets(config.secret_file)
