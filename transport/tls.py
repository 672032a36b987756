"""Mutual TLS: contexts from PEM files, and what goes wrong with it in plain words.

Hosts trust whoever holds a certificate of their authority: as a client also only for the name or
address that was dialed. Nobody else gets as far as a hello.
"""

from __future__ import annotations

import codecs
import os
import ssl
import time
from collections.abc import Sequence
from typing import Final, Never, cast

import attrs
import trio

from multiraft.config import TlsConfig
from multiraft.errors import ConfigError
from multiraft.logs import get_logger
from multiraft.runtime.threads import run_in_thread
from multiraft.transport.certificates import read_expiries
from multiraft.transport.records import Records

POLL_S: Final = 1.0
REPEAT_S: Final = 24 * 3600
CLIENT_PROTOCOLS: Final = ("http/1.1", "h2")
"""On `http`. Clients that can choose get HTTP/1.1, which costs a host much less (kv/http/single.py)."""


@attrs.frozen
class Tls:
    """Contexts of both directions; mutual TLS is what they are set up for.

    The server's needs ALPN `h2`; the client's is given it by httpx.
    """

    client: ssl.SSLContext
    server: ssl.SSLContext
    config: TlsConfig | None
    """None: the certificates follow from the cluster's secret, and have no files."""
    field: str
    protocols: Sequence[str]
    versions: object
    """`file_versions` from just before the files were read."""

    def replace_with(self, fresh: Tls) -> None:
        """Make new connections use the certificates of `fresh`. Open connections are not affected."""
        cast("_Context", self.client).replacement = fresh.client
        cast("_Context", self.server).replacement = fresh.server


def file_versions(config: TlsConfig) -> object:
    """Return a value that changes when a file is written or replaced, also through a symbolic link."""
    try:
        found = [os.stat(path) for path in (config.cert, config.key, config.ca)]
    except (OSError, ValueError):
        return None
    return [(each.st_ino, each.st_size, each.st_ctime_ns) for each in found]


# --- contexts ----------------------------------------------------------------------------------


class _Context(ssl.SSLContext):
    sslobject_class = Records
    is_derived = False
    """Its certificates follow from the cluster's secret."""
    replacement: ssl.SSLContext | None = None
    """Reloading in place could not remove a CA, and a failure would leave the context without a key."""

    def wrap_bio(
        self,
        incoming: ssl.MemoryBIO,
        outgoing: ssl.MemoryBIO,
        server_side: bool = False,
        server_hostname: str | bytes | None = None,
        session: ssl.SSLSession | None = None,
    ) -> ssl.SSLObject:
        if self.replacement is not None:
            return self.replacement.wrap_bio(incoming, outgoing, server_side, server_hostname, session)
        made = cast("Records", super().wrap_bio(incoming, outgoing, server_side, server_hostname, session))
        made.incoming, made.outgoing = incoming, outgoing
        return made


def load_tls(config: TlsConfig, field: str = "tls", protocols: Sequence[str] = ("h2",)) -> Tls:
    """Read the files and make the contexts. Blocks on the disk.

    Args:
        config: The files.
        field: What the configuration calls them. Default: `tls`.
        protocols: What may be spoken (ALPN), best first. Default: HTTP/2 alone, as between hosts.

    Raises:
        ConfigError: A file cannot be used; names `tls.cert`, `tls.key` or `tls.ca`, and the file.
    """
    versions = file_versions(config)
    _check_certificates(f"{field}.cert", config.cert)
    _check_certificates(f"{field}.ca", config.ca)
    _check_readable(f"{field}.key", config.key)
    client = _make_context(ssl.PROTOCOL_TLS_CLIENT, config, field, protocols)
    client.hostname_checks_common_name = False
    server = _make_context(ssl.PROTOCOL_TLS_SERVER, config, field, protocols)
    server.verify_mode = ssl.CERT_REQUIRED
    return Tls(client, server, config, field, protocols, versions)


def new_context(protocol: int, protocols: Sequence[str], *, is_derived: bool = False) -> ssl.SSLContext:
    """A context that has no certificates yet."""
    context = _Context(protocol)
    context.is_derived = is_derived
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        context.num_tickets = 0  # a resumed session would be accepted without checking its certificate again
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_NO_TICKET | ssl.OP_NO_COMPRESSION
    context.set_alpn_protocols(list(protocols))
    return context


def _make_context(protocol: int, config: TlsConfig, field: str, protocols: Sequence[str]) -> ssl.SSLContext:
    context = new_context(protocol, protocols)
    context.load_verify_locations(cafile=config.ca)
    try:
        context.load_cert_chain(config.cert, config.key, password=_refuse_passphrase)
    except _Encrypted:
        raise ConfigError(
            f"{field}.key", f"{config.key} is encrypted; a host has no passphrase for it"
        ) from None
    except ssl.SSLError as error:
        raise _chain_error(config, field, error) from None
    return context


def _chain_error(config: TlsConfig, field: str, error: ssl.SSLError) -> ConfigError:
    reason = error.reason or ""
    if reason == "KEY_VALUES_MISMATCH":
        return ConfigError(f"{field}.key", f"{config.key} is not the key of the certificate in {config.cert}")
    if reason.endswith(("KEY_TOO_SMALL", "MD_TOO_WEAK")):
        return ConfigError(f"{field}.cert", f"{config.cert} is too weak: {_detail(error)}")
    return ConfigError(f"{field}.key", f"{config.key} has no private key in PEM form ({_detail(error)})")


class _Encrypted(Exception):
    """A key that asks for a passphrase; OpenSSL itself would ask on the terminal."""


def _refuse_passphrase() -> Never:
    raise _Encrypted


def _check_readable(field: str, path: str) -> None:
    try:
        with open(path, "rb") as file:
            start = file.read(4)
    except OSError as error:
        raise ConfigError(field, f"cannot read {os.fspath(path)}: {error.strerror}") from None
    except ValueError as error:  # a NUL in the path
        raise ConfigError(field, f"cannot read {path!r}: {error}") from None
    if start.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        raise ConfigError(field, f"{path} is UTF-16, which OpenSSL cannot read; save the file as UTF-8")


def _check_certificates(field: str, path: str) -> None:
    """OpenSSL does not tell which of the files it means."""
    _check_readable(field, path)
    scratch = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        scratch.load_verify_locations(cafile=path)
    except ssl.SSLError as error:
        raise ConfigError(field, f"{path} has no certificate in PEM form ({_detail(error)})") from None
    except OSError as error:
        raise ConfigError(field, f"cannot read {path}: {error.strerror}") from None
    if not scratch.cert_store_stats()["x509"]:
        raise ConfigError(field, f"{path} has no certificate in PEM form")


class CertificateWatch:
    """Keeps `tls` up to date with its files. The constructor blocks on the disk."""

    def __init__(self, tls: Tls) -> None:
        assert tls.config is not None
        self._tls, self._config = tls, tls.config
        self._expiries = [*read_expiries(tls.config, tls.field)]
        self._seen = self._loaded = tls.versions
        self._failure: str | None = None

    def remaining_s(self) -> dict[str, float]:
        """Return the seconds until expiry by setting, such as `tls.cert`; negative after expiry."""
        return {each.setting: each.end - time.time() for each in self._expiries}

    def warnings(self) -> list[str]:
        """Return what an operator has to fix."""
        found = (self._failure, *(each.warning(time.time()) for each in self._expiries))
        return [each for each in found if each is not None]

    async def run(self) -> None:
        """Reload changed files, and log each warning when it appears and then daily, until cancelled."""
        logged: dict[str, float] = {}
        while True:
            now = trio.current_time()
            logged = {warning: logged.get(warning, now) for warning in self.warnings()}
            for warning, due in logged.items():
                if now >= due:
                    get_logger().warning("certificate needs attention", reason=warning)
                    logged[warning] = now + REPEAT_S
            await trio.sleep(POLL_S)
            if await run_in_thread(self._reload):
                get_logger().info("certificates reloaded", setting=self._tls.field)

    def _reload(self) -> bool:
        tls = self._tls
        before, self._seen = self._seen, file_versions(self._config)
        # Wait until two polls agree: a half-written CA bundle would load, and lock out peers.
        if self._seen != before:
            return False
        if self._seen == self._loaded:
            self._failure = None
            return False
        try:
            fresh = load_tls(self._config, tls.field, tls.protocols)
        except (ConfigError, OSError) as error:
            self._failure = f"cannot reload {tls.field}, so the previous certificates stay in use: {error}"
            return False
        tls.replace_with(fresh)
        self._loaded, self._expiries, self._failure = (
            fresh.versions,
            [*read_expiries(self._config, tls.field)],
            None,
        )
        return True


# --- a look in the mirror ------------------------------------------------------------------------


def own_fault(tls: Tls, host: str) -> str | None:
    """Why a host with the same files would refuse this one at `host`, or None.

    Both directions, by a handshake in memory.
    """
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    try:
        client = tls.client.wrap_bio(to_client, to_server, server_hostname=host.strip("[]"))
    except ValueError as error:
        return f"no certificate can be for {host!r}: {error}"
    server = tls.server.wrap_bio(to_server, to_client, server_side=True)
    for _ in range(8):  # two round trips do it
        for side in (client, server):
            try:
                side.do_handshake()
            except ssl.SSLWantReadError:
                continue
            except ssl.SSLError as error:
                return _verdict(error) if isinstance(error, ssl.SSLCertVerificationError) else str(error)
    return None


# --- in plain words --------------------------------------------------------------------------------

NOT_TLS: Final = (
    "it does not speak TLS, and this host requires it; "
    "give both the same secret_file or tls, and set insecure here until all hosts have it"
)
ONLY_TLS: Final = (
    "it speaks TLS, and this host does not; "
    "give both the same secret_file or tls, and set insecure there until all hosts have it"
)
OTHER_SECRET: Final = (
    "it has another cluster's secret, or certificates of its own; give both the same secret_file"
)
MISTRUSTED: Final = (
    "it refuses this host's certificate: it has another cluster's secret, or lacks `multiraft secret ca`"
)

_FOREIGN: Final = "no authority in tls.ca has issued it"
_VERDICTS: Final = {
    7: _FOREIGN,  # by one of the same name
    9: "it is not valid yet",
    10: "it has expired, or its authority's has",
    18: _FOREIGN,
    19: _FOREIGN,
    20: _FOREIGN,
    21: _FOREIGN,
    26: "its extended key usage does not allow this",
}
"""By X509_V_ERR_* of OpenSSL (`openssl verify`, section DIAGNOSTICS)."""

_ALERTS: Final = {
    "UNKNOWN_CA": "no authority in its tls.ca has issued it",
    "DECRYPT_ERROR": "no authority in its tls.ca has issued it",
    "CERTIFICATE_EXPIRED": "it has expired, or its authority's has",
    "BAD_CERTIFICATE": "it is not for the name or address that was dialed, or not valid yet",
    "UNSUPPORTED_CERTIFICATE": "its extended key usage does not allow this",
    "CERTIFICATE_REVOKED": "it is revoked",
    "CERTIFICATE_UNKNOWN": "it is not acceptable",
    "CERTIFICATE_REQUIRED": "none was sent",
    "ACCESS_DENIED": "access is denied",
}
"""RFC 8446 §6.2, by OpenSSL's names; which verdict sends which is OpenSSL's choice."""

_NO_VERSION: Final = "it has no version of TLS in common with this host, which takes 1.2 and later"
_REASONS: Final = {
    "WRONG_VERSION_NUMBER": NOT_TLS,
    "HTTP_REQUEST": NOT_TLS,
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "it sent no certificate",
    "UNSUPPORTED_PROTOCOL": _NO_VERSION,
    "WRONG_SSL_VERSION": _NO_VERSION,
    "NO_SHARED_CIPHER": "it has no cipher in common with this host",
}


CUT_OFF: Final = "it closed the connection in the middle of the TLS handshake"


def why_refused(error: BaseException, context: ssl.SSLContext | None = None) -> str | None:
    """What made a handshake fail that only a person can mend; `it` is the other side.

    None: something else, as a connection that broke.
    """
    found = _ssl_error(error)
    if found is None:
        return None
    is_derived = isinstance(context, _Context) and context.is_derived
    if isinstance(found, ssl.SSLCertVerificationError):
        return OTHER_SECRET if is_derived else f"its certificate is refused here: {_verdict(found)}"
    reason = found.reason or ""
    alert = reason.partition("_ALERT_")[2]
    if alert == "PROTOCOL_VERSION":
        return _NO_VERSION
    if alert in _ALERTS:
        return MISTRUSTED if is_derived else f"it refuses this host's certificate: {_ALERTS[alert]}"
    return _REASONS.get(reason)


def _verdict(error: ssl.SSLCertVerificationError) -> str:
    message: str = error.verify_message
    what, separator, name = message.partition("certificate is not valid for ")
    if separator:
        return f"it is not for {name.rstrip('.')}"
    return _VERDICTS.get(error.verify_code, what)


def _ssl_error(error: BaseException) -> ssl.SSLError | None:
    """The original exception, which libraries have wrapped."""
    seen: BaseException | None = error
    while seen is not None and not isinstance(seen, ssl.SSLError):
        seen = seen.__cause__ or seen.__context__
    return seen


def _detail(error: ssl.SSLError) -> str:
    return (error.reason or str(error)).replace("_", " ").lower()
