"""The certificate authority that follows from a cluster's secret, and the certificates of its hosts.

Nothing expires and nothing is stored: whoever has the secret can make all of it again. With two secrets, the
older authority also signs the newer one, so two parties trust each other if they share either. Never the
other way round: every handshake shows that certificate, and it would keep the old secret valid for ever.
"""

from __future__ import annotations

import ipaddress
import os
import socket
import ssl
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from datetime import UTC, datetime
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID

from multiraft.errors import ConfigError
from multiraft.secret import bearer, derive, encoded
from multiraft.transport.tls import CLIENT_PROTOCOLS, Tls, new_context

COMMON_NAME: Final = "multiraft"
"""In every host's certificate, for programs that must check a name and dial an address."""
NAMES_MAX: Final = 50
"""In one certificate. It must fit the buffer of a pipe, which is 16 KiB on macOS."""

_CURVE: Final = ec.SECP256R1()
"""Browsers take it, unlike Ed25519."""
_NOT_BEFORE: Final = datetime(1970, 1, 1, tzinfo=UTC)
_NOT_AFTER: Final = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)
"""Stands for no expiry (RFC 5280, 4.1.2.5)."""


class Authority:
    """Lets hosts that share only a secret issue certificates that all of them trust.

    Its key and its certificate are the same wherever and whenever they are made.
    """

    def __init__(self, secret: bytes) -> None:
        # 128 bits more than the order has, so that the remainder is unbiased (FIPS 186-5, A.2.1).
        number = int.from_bytes(derive(secret, "authority", 48)) % (_CURVE.group_order - 1) + 1
        self._key = ec.derive_private_key(number, _CURVE)
        self._name = _name(f"multiraft {derive(secret, 'name', 4).hex()}")
        self.certificate = self.vouch_for(self)

    def vouch_for(self, other: Authority) -> x509.Certificate:
        serial = 1 if other is self else x509.random_serial_number()
        extensions = x509.BasicConstraints(ca=True, path_length=None), _usage(is_authority=True)
        return self._sign(other._name, other._key.public_key(), serial, extensions)

    def issue(self, key: ec.EllipticCurvePublicKey, names: Iterable[str], *, dials: bool) -> x509.Certificate:
        purposes = [ExtendedKeyUsageOID.SERVER_AUTH, *[ExtendedKeyUsageOID.CLIENT_AUTH] * dials]
        extensions = (
            x509.BasicConstraints(ca=False, path_length=None),
            _usage(is_authority=False),
            x509.ExtendedKeyUsage(purposes),
            x509.SubjectAlternativeName(map(_general_name, names)),
        )
        return self._sign(_name(COMMON_NAME), key, x509.random_serial_number(), extensions)

    def _sign(
        self,
        subject: x509.Name,
        key: ec.EllipticCurvePublicKey,
        serial: int,
        extensions: Iterable[x509.ExtensionType],
    ) -> x509.Certificate:
        builder = x509.CertificateBuilder().issuer_name(self._name).subject_name(subject).public_key(key)
        builder = builder.serial_number(serial).not_valid_before(_NOT_BEFORE).not_valid_after(_NOT_AFTER)
        issuer_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())
        for each in (*extensions, x509.SubjectKeyIdentifier.from_public_key(key), issuer_id):
            builder = builder.add_extension(each, isinstance(each, (x509.BasicConstraints, x509.KeyUsage)))
        # Deterministic (RFC 6979), so that a token is the same each time that it is printed.
        return builder.sign(self._key, SHA256(), ecdsa_deterministic=True)


def token_of(secret: bytes, role: str) -> str:
    return f"{bearer(secret, role)}.{encoded(Authority(secret).certificate.public_bytes(Encoding.DER))}"


def authorities_pem(secrets: Sequence[bytes]) -> str:
    return "".join(Authority(each).certificate.public_bytes(Encoding.PEM).decode() for each in secrets)


def tls_for_hosts(secrets: Sequence[bytes]) -> Tls:
    """Mutual TLS 1.3 with whoever has one of the secrets."""
    chain, key = _credentials(secrets, [COMMON_NAME], dials=True)
    client = new_context(ssl.PROTOCOL_TLS_CLIENT, ["h2"], is_derived=True)
    client.check_hostname = False  # whoever has the secret could issue any name
    server = new_context(ssl.PROTOCOL_TLS_SERVER, ["h2"], is_derived=True)
    server.verify_mode = ssl.CERT_REQUIRED
    for context in (client, server):
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.load_verify_locations(cadata=authorities_pem(secrets))
        _load(context, chain, key)
    return Tls(client, server, None, "secret_file", ["h2"], None)


def tls_for_clients(secrets: Sequence[bytes], names: Iterable[str]) -> ssl.SSLContext:
    """A server's TLS for clients, who have tokens in place of certificates. Raises: ConfigError.

    Args:
        names: Host names, `*.domain` or IP addresses that clients may dial, beside this machine's own.
    """
    every = {*names, COMMON_NAME, "localhost", "127.0.0.1", "::1", socket.gethostname()}
    usable = sorted(each for each in every - {"", "*", "0.0.0.0", "::"} if each.isascii() and len(each) < 254)
    if len(usable) > NAMES_MAX:
        reason = f"a certificate has room for {NAMES_MAX} names, with the host's own: use *.domain"
        raise ConfigError("kv.http_allowed_hosts", reason)
    server = new_context(ssl.PROTOCOL_TLS_SERVER, CLIENT_PROTOCOLS, is_derived=True)
    _load(server, *_credentials(secrets, usable, dials=False))
    return server


def _credentials(secrets: Sequence[bytes], names: Iterable[str], *, dials: bool) -> tuple[bytes, bytes]:
    """A new chain of certificates and its key, as PEM."""
    *older, newest = map(Authority, secrets)
    key = ec.generate_private_key(_CURVE)
    chain = [newest.issue(key.public_key(), names, dials=dials), *(each.vouch_for(newest) for each in older)]
    return (
        b"".join(each.public_bytes(Encoding.PEM) for each in chain),
        key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()),
    )


def _load(context: ssl.SSLContext, chain: bytes, key: bytes) -> None:
    """`ssl` takes these only by their paths. Pipes keep the key off the disk, which may be read-only."""
    with ExitStack() as stack:
        paths = []
        for content in (chain, key):
            out, into = os.pipe()
            stack.callback(os.close, out)
            with open(into, "wb") as pipe:
                pipe.write(content)
            paths.append(f"/dev/fd/{out}")
        context.load_cert_chain(paths[0], paths[1])


def _usage(*, is_authority: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not is_authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=is_authority,
        crl_sign=False,
        encipher_only=False,
        decipher_only=False,
    )


def _name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, text)])


def _general_name(name: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(name.partition("%")[0]))
    except ValueError:
        return x509.DNSName(name)
