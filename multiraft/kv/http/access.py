"""Who may use `/kv`: the bearer token, and the Host check that stops DNS rebinding when there is none."""

from __future__ import annotations

import ipaddress
import socket
from contextlib import suppress
from functools import lru_cache

import attrs

from multiraft.admin.guard import Guard, host_of
from multiraft.admin.tokens import NO_TOKENS, Tokens
from multiraft.config import HostConfig
from multiraft.exposure import is_loopback
from multiraft.kv.config import HttpAccess, RedisPort
from multiraft.kv.http.answers import Failure


@attrs.frozen
class KeyGuard:
    """Checks requests for keys. The default admits all of them."""

    token: str | None = attrs.field(default=None, repr=False)
    names: frozenset[str] | None = None
    """Accepted in the Host header besides IP literals. None: any name is accepted."""
    tokens: Tokens = NO_TOKENS

    def refusal(self, host: str | None, authorization: str | None) -> Failure | None:
        """Return why a request with these headers is refused, or None."""
        tokens = self.tokens
        if tokens.roles and tokens.refusal(authorization, "data") is None:
            return None  # no page gets this token by pointing its name here
        if self.token is not None or tokens.are_required:
            if (wrong := tokens.refusal(authorization, "data", self.token)) is not None:
                reason = wrong.reason if tokens.roles else f"{wrong.reason} (kv.http_token)"
                return Failure(wrong.status, wrong.error.lower(), reason, "no")
        else:
            tokens.note_stranger()
        # Browsers always send a Host header.
        if self.names is None or not host or _is_allowed(host, self.names):
            return None
        reason = f"the Host header {host!r} does not name this machine; add the name to kv.http_allowed_hosts"
        return Failure(403, "forbidden", reason, "no")


OPEN = KeyGuard()


def key_guard(config: HostConfig, access: HttpAccess, admin: Guard) -> KeyGuard:
    """Build the guard for the address that `admin` describes. Blocks on the disk."""
    # Other machines reach a public address under names that this one cannot know.
    by_default = (
        admin.loopback and access.token is None and not (admin.certificates or admin.tokens.are_required)
    )
    if "*" in access.allowed_hosts or not (by_default or access.allowed_hosts):
        return KeyGuard(access.token, None, admin.tokens)
    names = (*_machine_names(), *access.allowed_hosts, config.http, config.listen, config.advertise)
    names += (config.http_advertise,)
    hosts = frozenset(host_of(name).removesuffix(".") for name in names if name)
    return KeyGuard(access.token, hosts, admin.tokens)


def access_warnings(config: HostConfig, access: HttpAccess, redis: RedisPort | None) -> tuple[str, ...]:
    """Describe likely mistakes in the access settings."""
    found = _unguarded(config, access, redis)
    if redis is not None and redis.password is not None and redis.password != redis.password.strip():
        found += ("kv.redis_password starts or ends with white space, which clients must send too",)
    return found


def _unguarded(config: HostConfig, access: HttpAccess, redis: RedisPort | None) -> tuple[str, ...]:
    """Describe each port that serves keys without credentials where the operator may not expect it."""
    # An `insecure` host has its own warning.
    if config.http is None or config.http_tls or config.secret_file or config.insecure:
        return ()
    password = redis is not None and redis.password is not None
    if access.token is None and (password or config.admin_token or config.admin_token_file):
        return (
            f"any client that reaches {config.http} can read and delete all keys over HTTP; "
            "set secret_file or kv.http_token",
        )
    if access.token is not None and redis is not None and not password:
        return (
            f"any local client of {redis.address} can read and delete all keys; "
            "set secret_file or kv.redis_password",
        )
    return ()


@lru_cache(maxsize=64)
def _is_allowed(host: str, names: frozenset[str]) -> bool:
    name = host_of(host.strip()).removesuffix(".")
    if name in names or any(name.endswith(each[1:]) for each in names if each.startswith("*.")):
        return True
    try:
        ipaddress.ip_address(name.strip("[]"))
    except ValueError:
        return False
    return True


def _machine_names() -> set[str]:
    """DNS is not consulted: in a rebinding attack its answers are the attacker's."""
    own = socket.gethostname()
    short = own.partition(".")[0]
    names = {"localhost", "*.localhost", own, short, f"{short}.local"}
    with suppress(OSError), open("/etc/hosts", encoding="ascii", errors="replace") as file:
        for line in file:
            words = line.partition("#")[0].split()
            if words and (own in words or is_loopback(words[0])):
                names.update(words[1:])
    return names
