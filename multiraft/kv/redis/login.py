"""Whether a client of the Redis port may use it."""

from __future__ import annotations

import hmac
from typing import Final

from multiraft.admin.tokens import NEEDS_TLS, Tokens, includes, too_low
from multiraft.exposure import is_loopback
from multiraft.kv.redis.words import Wrong

WRONG: Final = "WRONGPASS invalid username-password pair or user is disabled."


class Login:
    """Decides for one connection which password it needs, if any.

    Attributes:
        is_optional: The client is served without AUTH. With a secret, that takes an `insecure` host and a
            client on its machine.
        is_private: Nothing crosses a network in cleartext, so a token of the secret counts.
    """

    def __init__(self, password: str | None, tokens: Tokens, ip: str) -> None:
        self._password, self._tokens, self._ip = password, tokens, ip
        self.is_private = bool(tokens.roles) and is_loopback(ip)
        self.is_optional = password is None and (
            not tokens.roles or (self.is_private and not tokens.are_required)
        )
        self._is_stranger = self.is_optional
        self._was_seen = False

    def check(self, user: bytes, given: bytes) -> None:
        """Raises: Wrong."""
        if user != b"default":
            raise Wrong(WRONG)
        if self._password is not None and hmac.compare_digest(given, self._password.encode()):
            return
        role = self._tokens.role_of(token := given.decode("latin-1").strip())
        if self._tokens.are_in(token) and not self.is_private:
            raise Wrong(f"WRONGPASS {NEEDS_TLS}")
        if role is not None and includes(role, "data"):
            self._is_stranger = False
        elif not self.is_optional:
            raise Wrong(WRONG if role is None else f"WRONGPASS {too_low(role, 'data')}")

    def look(self) -> None:
        """Once a second. A client that has just connected may be about to log in."""
        if self._was_seen:
            self.note_if_stranger()
        self._was_seen = True

    def note_if_stranger(self) -> None:
        if self._is_stranger and self._tokens.strangers is not None:
            self._tokens.strangers.note(self._ip)
