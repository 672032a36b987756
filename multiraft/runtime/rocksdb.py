"""RocksDB is optional where its binding has no release. Only hosts of the database and the store need it."""

from __future__ import annotations

import sys
from importlib.util import find_spec

from multiraft.errors import ConfigError


def require_rocksdb(otherwise: str = "") -> None:
    """Call this before anything is written to a data directory. `otherwise` names what works without RocksDB.

    Raises: ConfigError.
    """
    if find_spec("rocksdict") is None:
        version = f"{sys.version_info.major}.{sys.version_info.minor}"
        raise ConfigError(
            "rocksdict",
            "hosts of the database and the key-value store need this package. Run them on Python "
            f"3.14, or try `pip install rocksdict`, in case it has a release for Python {version}"
            + (f". {otherwise}" if otherwise else ""),
        )
