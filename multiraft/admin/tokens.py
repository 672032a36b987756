"""Checks the tokens that clients send: those that follow from the cluster's secret, and configured ones."""

from __future__ import annotations

import hmac
from collections.abc import Sequence
from typing import Final

import attrs

from multiraft.admin.failures import Failure
from multiraft.secret import ROLES, TOKEN_PREFIX, bearer, without_authority
from multiraft.transport.strangers import Strangers

NEEDS_TLS: Final = (
    "this token was sent in cleartext, and counts only with TLS: "
    "verify the host with the certificate from `multiraft secret ca`"
)


@attrs.frozen
class Tokens:
    """Gives all client ports of a host one answer to who a client is. The default has no secret.

    Attributes:
        roles: Each token of the host's secrets, without its authority, and its role.
        strangers: Only an `insecure` host has them.
    """

    roles: Sequence[tuple[bytes, str]] = attrs.field(default=(), repr=False)
    strangers: Strangers | None = None

    @classmethod
    def of(cls, secrets: Sequence[bytes], *, insecure: bool) -> Tokens:
        roles = [(bearer(secret, role).encode(), role) for secret in secrets for role in ROLES]
        return cls(roles, Strangers() if insecure else None)

    @property
    def are_required(self) -> bool:
        """Whether a client needs a token even where none is configured."""
        return bool(self.roles) and self.strangers is None

    def role_of(self, token: str) -> str | None:
        given = without_authority(token).encode("utf-8", "surrogateescape")
        for each, role in self.roles:
            if hmac.compare_digest(given, each):
                return role
        return None

    def refusal(self, authorization: str | None, role: str, *own: str | None) -> Failure | None:
        """Why the header has neither a token for `role`, nor one of the configured tokens `own`."""
        if authorization is None:
            return self._unknown("this host requires a token: send Authorization: Bearer <token>", role)
        scheme, _, given = authorization.partition(" ")
        if scheme.lower() != "bearer":
            return self._unknown("the Authorization header is not of the form: Bearer <token>", role)
        given = given.strip()
        for each in own:
            # The time that this takes tells nothing about the token but its length.
            if each and hmac.compare_digest(given.encode("utf-8", "surrogateescape"), each.encode()):
                return None
        if (has := self.role_of(given)) is None:
            return self._unknown("the token is not this host's", role)
        if not includes(has, role):
            return Failure(403, "Forbidden", too_low(has, role))
        return None

    def _unknown(self, reason: str, role: str) -> Failure:
        hint = f"; see `multiraft secret token --role {role}`" if self.roles else ""
        return Failure(401, "Unauthorized", reason + hint)

    def are_in(self, header: str) -> bool:
        """Whether the header has what must not cross the network in cleartext."""
        return bool(self.roles) and TOKEN_PREFIX in header

    def note_stranger(self) -> None:
        """The current request is let in without credentials."""
        if self.strangers is not None:
            self.strangers.note_present()


NO_TOKENS: Final = Tokens()


def includes(has: str, role: str) -> bool:
    return ROLES.index(has) >= ROLES.index(role)


def too_low(has: str, role: str) -> str:
    return f"this needs a token of the role {role}, not {has}: see `multiraft secret token --role {role}`"
