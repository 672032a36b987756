"""When the certificates in PEM files expire, and when to warn about it."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from typing import Final

import attrs

from multiraft.config import TlsConfig
from multiraft.errors import ConfigError
from multiraft.logs import get_logger
from multiraft.runtime.text_files import read_text

WARN_S: Final = 30 * 24 * 3600
WARN_FRACTION: Final = 0.25
"""Short-lived certificates are usually renewed with a third of their lifetime left."""

_PEM: Final = re.compile(r"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----")


@attrs.frozen
class Expiry:
    """The validity, in Unix time, of the certificate that expires first in one file."""

    setting: str
    path: str
    start: float
    end: float

    def warning(self, now: float) -> str | None:
        """Return a message if the certificate has expired or is due for renewal."""
        if self.end - now > min(WARN_S, (self.end - self.start) * WARN_FRACTION):
            return None
        verb = "expired" if now >= self.end else "expires"
        date = f"{datetime.fromtimestamp(self.end, UTC):%Y-%m-%d %H:%M} UTC"
        return f"{self.setting}: a certificate in {self.path} {verb} on {date}; replace the file"


def read_expiries(config: TlsConfig, field: str) -> Iterator[Expiry]:
    """Yield the expiry of the certificate file and of the CA file. Blocks on the disk."""
    from cryptography import x509  # only hosts with TLS pay for the import

    for name, path in (("cert", config.cert), ("ca", config.ca)):
        setting = f"{field}.{name}"
        found: dict[object, Expiry] = {}
        with suppress(ConfigError):  # replaced since it was loaded: the next reload reads it
            for block in _PEM.findall(read_text(path, setting, errors="replace")):
                try:
                    cert = x509.load_pem_x509_certificate(block.encode())
                    start, end = cert.not_valid_before_utc.timestamp(), cert.not_valid_after_utc.timestamp()
                    # In a bundle, a renewed CA supersedes its earlier certificate.
                    key = cert.subject if name == "ca" else block
                except (ValueError, x509.InvalidVersion) as error:  # OpenSSL is more lenient
                    get_logger().warning(
                        "cannot read the expiry of a certificate", file=path, reason=str(error)
                    )
                    continue
                if key not in found or end > found[key].end:
                    found[key] = Expiry(setting, path, start, end)
        if found:
            yield min(found.values(), key=lambda each: each.end)
