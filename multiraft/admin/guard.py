"""Who may use the admin API: token, certificate, or a program on the same machine. Pure: no HTTP here.

A loopback address alone does not keep out web pages in a browser on the same machine. So without a token or
certificates the `Host` header has to name this machine, which it does not after DNS rebinding. And changes
need a content type that no page can send to another origin unasked (Fetch standard, "CORS-safelisted
request-header").
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import attrs

from multiraft.admin.failures import Failure, Refused
from multiraft.admin.tokens import NO_TOKENS, Tokens
from multiraft.config import HostConfig
from multiraft.exposure import is_loopback

OPEN_ADDRESS: Final = (
    "where http is not a loopback address, the admin API needs secret_file (see `multiraft secret new`), "
    "admin_token, admin_token_file or http_tls"
)

PROXY_HEADERS: Final = (
    *("forwarded", "via", "x-real-ip", "x-client-ip", "true-client-ip", "cf-connecting-ip"),
    *(f"x-forwarded-{part}" for part in ("for", "host", "proto", "port", "server", "scheme", "prefix")),
    "x-envoy-external-address",
)
"""A request with one of these reached the loopback address through a proxy, so it may come from anywhere."""

Header = Callable[[str], str | None]
"""A request's header by its name in small letters."""


@attrs.frozen
class Guard:
    """Refuses requests.

    Attributes:
        token: The configured one, if any.
        certificates: The connection itself was let in by a certificate.
        loopback: All addresses that are served are of this machine alone.
        name: The host part of `http`, which the `Host` header may have.
        tokens: Those of the secret.
    """

    token: str | None = attrs.field(repr=False)
    certificates: bool
    loopback: bool
    name: str
    tokens: Tokens = NO_TOKENS

    @classmethod
    def of(cls, config: HostConfig, token: str | None, tokens: Tokens, *, loopback: bool) -> Guard:
        return cls(token, config.http_tls is not None, loopback, host_of(config.http or ""), tokens)

    @property
    def closed(self) -> bool:
        """Whether nobody is let in, as there is nothing to know clients by."""
        return self.token is None and not (self.certificates or self.loopback or self.tokens.roles)

    def check(self, header: Header, *, changes: bool) -> None:
        """Raises: Refused. `changes`: the request is one that changes something."""
        failure = self._refusal(header, changes=changes)
        if failure is not None:
            raise Refused(failure)

    def admits(self, header: Header) -> bool:
        return self._refusal(header, changes=False) is None

    def _refusal(self, header: Header, *, changes: bool) -> Failure | None:
        if self.closed:
            return Failure(403, "Forbidden", OPEN_ADDRESS)
        refused = self.tokens.refusal(header("authorization"), "admin", self.token)
        if refused is not None and self.token is None and not self.tokens.are_required:
            if self.certificates:
                refused = None
            elif self.loopback and (refused := self._check_local(header)) is None:
                self.tokens.note_stranger()
        if refused is None and changes:
            refused = check_origin(header("origin"), header("host")) or _check_type(header("content-type"))
        return refused

    def _check_local(self, header: Header) -> Failure | None:
        if self._is_named(header("host")):
            return _check_direct(header)
        return Failure(
            403,
            "Forbidden",
            f"the Host header is {header('host')!r}, which does not name this machine; "
            "use localhost or its loopback address",
        )

    def _is_named(self, host: str | None) -> bool:
        name = host_of(host or "")
        return name == self.name or name == "localhost" or name.endswith(".localhost") or is_loopback(name)


def _check_direct(header: Header) -> Failure | None:
    for name in PROXY_HEADERS:
        if header(name) is not None:
            reason = f"the request came through a proxy ({name}); that needs secret_file or admin_token"
            return Failure(403, "Forbidden", reason)
    return None


def check_origin(origin: str | None, host: str | None) -> Failure | None:
    """Browsers say which page a request comes from; other programs have no reason to."""
    if origin is None or origin.partition("://")[2].lower() == (host or "").lower():
        return None
    return Failure(403, "Forbidden", f"a page of another origin, {origin!r}, may not change anything here")


def _check_type(content_type: str | None) -> Failure | None:
    named = (content_type or "").partition(";")[0].strip().lower()
    if named == "application/json":
        return None
    given = f"not {named!r}" if named else "but there is none"
    return Failure(415, "UnsupportedMediaType", f"this request needs Content-Type: application/json, {given}")


def host_of(address: str) -> str:
    """Without scheme and port."""
    rest = address.lower().removeprefix("http://").removeprefix("https://").rstrip("/")
    name, separator, port = rest.rpartition(":")
    return name if separator and port.isdecimal() else rest
