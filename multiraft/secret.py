"""The cluster's secret, and the tokens that follow from it.

A token is `mr1.ROLE.PROOF.AUTHORITY`. A host checks the first three parts. The last is the certificate of
the cluster's authority, with which a client verifies the host before it sends anything.
"""

from __future__ import annotations

import base64
import os
import re
import ssl
from typing import Final

from multiraft.errors import ConfigError
from multiraft.runtime.text_files import read_text

ROLES: Final = ("metrics", "data", "admin")
"""Each may do what those before it may."""
TOKEN_PREFIX: Final = "mr1."
SECRET_PREFIX: Final = "multiraft-secret:"
"""No token has a colon, so no client of any release sends the secret in place of one."""
SECRETS_MAX: Final = 2
"""The old one and the new one, during a change."""

# Nothing that a person could choose: the authority's certificate lets anybody test guesses.
_SECRET: Final = re.compile(rf"{SECRET_PREFIX}([0-9a-f]{{64}})")


def new_secret() -> str:
    """A line for the file."""
    return f"{SECRET_PREFIX}{os.urandom(32).hex()}\n"


def read_secrets(path: str | os.PathLike[str], field: str = "secret_file") -> tuple[bytes, ...]:
    """The secrets in a file, the newer one last. Blocks on the disk. Raises: ConfigError."""
    path = os.fspath(path)
    try:
        words = read_text(path, field, errors="replace").split()
    except ConfigError as error:
        raise ConfigError(field, f"{error.reason} (the file from `multiraft secret new`)") from None
    found = [each[1] for word in words if (each := _SECRET.fullmatch(word))]
    if words and words[0].startswith(TOKEN_PREFIX):
        raise ConfigError(field, f"{path} holds a token; use the file that `multiraft secret new` has made")
    if not found or len(found) < len(words):
        raise ConfigError(field, f"{path} is damaged, or is not a file that `multiraft secret new` has made")
    if len(secrets := tuple(dict.fromkeys(map(bytes.fromhex, found)))) > SECRETS_MAX:
        raise ConfigError(field, f"{path} holds more than {SECRETS_MAX} secrets")
    return secrets


def derive(secret: bytes, purpose: str, size: int) -> bytes:
    """Independent bytes for each purpose (RFC 5869)."""
    from cryptography.hazmat.primitives.hashes import SHA256  # clients do not pay for the import
    from cryptography.hazmat.primitives.kdf.hkdf import HKDF

    return HKDF(SHA256(), size, None, f"multiraft 1 {purpose}".encode()).derive(secret)


def bearer(secret: bytes, role: str) -> str:
    """The part of a token that hosts check."""
    return f"{TOKEN_PREFIX}{role}.{encoded(derive(secret, f'token {role}', 32))}"


def encoded(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def without_authority(token: str) -> str:
    """What a host needs of a token. Tokens that do not follow from a secret stay whole."""
    return ".".join(token.split(".", 3)[:3]) if token.startswith(TOKEN_PREFIX) else token


class PinnedContext(ssl.SSLContext):
    """A client's TLS that trusts one cluster's authority alone. Its failures are told in other words."""


def pinned_context(token: str | None, field: str, *, has_tls: bool = False) -> PinnedContext | None:
    """The TLS for a token of a secret; None for any other token.

    Args:
        has_tls: The client was also given certificates.

    Raises:
        ConfigError: It names `field`.
    """
    if token is None or not token.startswith(TOKEN_PREFIX):
        return None
    if has_tls:
        raise ConfigError(field, "a token from `multiraft secret token` takes no certificates beside it")
    context = PinnedContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False  # only the cluster's hosts have certificates of that authority
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.set_alpn_protocols(["http/1.1"])
    try:
        _prefix, _role, _proof, authority = token.split(".")
        context.load_verify_locations(cadata=base64.urlsafe_b64decode(authority + "=="))
    except (ValueError, ssl.SSLError):
        raise ConfigError(field, "the token is damaged or cut short; see `multiraft secret token`") from None
    return context


def why_mistrusted(error: BaseException | None, context: object) -> str | None:
    """Why a client with a token has no TLS with an address. None: it is no matter of the secret."""
    while error is not None and not isinstance(error, ssl.SSLError):
        error = error.__cause__ or error.__context__
    if error is None or not isinstance(context, PinnedContext):
        return None
    if isinstance(error, ssl.SSLCertVerificationError):
        return "it has another cluster's secret, or a certificate of its own; or the token is damaged"
    reason = getattr(error, "reason", None)
    if reason == "WRONG_VERSION_NUMBER":
        return "it does not speak TLS, which this token needs: give the host its secret_file"
    if reason in ("TLSV1_ALERT_PROTOCOL_VERSION", "UNSUPPORTED_PROTOCOL"):
        return "it is no host, and this token trusts only hosts: a proxy must pass TCP through"
    if reason == "TLSV13_ALERT_CERTIFICATE_REQUIRED":
        return "it serves only other hosts: use the host's http address, not its listen address"
    return None
