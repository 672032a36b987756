"""What a reply, or its absence, tells a client: a result, the caller's error, or a reason to try again."""

from __future__ import annotations

import json
import ssl
from contextlib import suppress
from typing import Any, Final

from multiraft.database_errors import AccessDenied, TransactionTooLarge, UpgradeInProgress
from multiraft.errors import (
    NOT_HERE,
    ClusterMismatch,
    ConfigError,
    HostClosed,
    HostUnreachable,
    MultiraftError,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    ProposalDropped,
    outcome_unknown,
)
from multiraft.failover import MISDIRECTED
from multiraft.protocols import OLDEST_RELEASE, RELEASE
from multiraft.remote import wire
from multiraft.remote.sockets import Mistrusted

TRANSIENT: Final = (*NOT_HERE, HostUnreachable, NoLeader, NotLeader, ProposalDropped)
SERVERS: Final = {
    wire.PATH: (
        "a current `multiraft serve`",
        "If it has state machines of its own, only connect_cluster reaches them, with `serve --machines`",
    ),
    wire.CLUSTER_PATH: ("a `multiraft serve --machines`", "For a database, use connect"),
}


class Failed(Exception):
    """A request failed in a way that another host, or a later attempt, may not.

    Attributes:
        is_unknown: It may have been applied, or may still be.
    """

    def __init__(
        self, host: str, error: MultiraftError, *, is_unknown: bool = False, timed_out: bool = False
    ) -> None:
        super().__init__(host, error)
        self.host, self.error, self.is_unknown, self.timed_out = host, error, is_unknown, timed_out


def uncertain(error: Exception) -> Exception:
    """The error for a retry that failed while an earlier attempt can still be applied."""
    if isinstance(error, TimeoutError):  # the blocking client's cancellation
        return TimeoutError(*error.args)
    reason = f"the request may have been applied: its reply was lost, and then: {error!r}"
    return outcome_unknown(error, reason) if isinstance(error, HostClosed) else OutcomeUnknown(reason)


def reported(host: str, described: Any) -> Exception:
    """The exception for an error that a host has sent."""
    error = wire.decode_error(*described)
    if vars(error).pop("is_final", False):  # the host advises against another attempt
        return error
    if isinstance(error, OutcomeUnknown):
        return Failed(host, error, is_unknown=True)
    if isinstance(error, TRANSIENT) and not isinstance(error, UpgradeInProgress):
        return Failed(host, error)
    return error


def broken(host: str, cause: object, *, is_unknown: bool = False) -> Failed:
    if isinstance(cause, Mistrusted):
        return Failed(host, AccessDenied(f"{host}: {cause}"))
    if type(cause) in (ssl.SSLError, ssl.SSLCertVerificationError):
        return Failed(host, ConfigError("tls", f"TLS with {host} failed: {cause}"), is_unknown=is_unknown)
    error = HostUnreachable(f"{host} did not answer: {cause or 'the connection was closed'}")
    return Failed(host, error, is_unknown=is_unknown)


def foreign(host: str) -> Failed:
    return Failed(host, ClusterMismatch(f"{host} belongs to another cluster than this client connected to"))


def too_old(host: str) -> Failed:
    reason = (
        f"{host} runs a release of multiraft before {OLDEST_RELEASE}, and this client runs {RELEASE}: "
        f"upgrade the hosts to {OLDEST_RELEASE} first, or use a client of their release"
    )
    return Failed(host, ConfigError("version", reason))


def is_stranger(failure: Failed | None) -> bool:
    """Whether the address belongs to something that this client cannot use."""
    return failure is not None and isinstance(failure.error, (AccessDenied, ClusterMismatch, ConfigError))


def refused(host: str, status: int, body: bytes, path: str = wire.PATH) -> Exception:
    """The exception for an HTTP response that holds no reply."""
    reason = f"HTTP {status}"
    with suppress(ValueError, TypeError, KeyError, RecursionError):
        reason = json.loads(body)["reason"]
    if status in (401, 403):
        return Failed(host, AccessDenied(f"{host}: {reason}"))
    if status == 413:
        return TransactionTooLarge(f"the request is too large: {reason}")
    if status == MISDIRECTED:
        return foreign(host)
    if status >= 500 or status in (408, 429):
        return Failed(host, HostUnreachable(f"{host}: {reason}"), is_unknown=True)
    kind, advice = SERVERS[path]
    reason = f"{host} is not the --http address of {kind} (HTTP {status}). {advice}"
    return Failed(host, ConfigError("addresses", reason), is_unknown=status < 300)
