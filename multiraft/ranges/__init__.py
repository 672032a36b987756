"""An ordered, durable keyspace whose guarantees do not depend on where its ranges begin and end.

Applications use only the names exported here. Data types and network
protocols belong to them, and placement and routing to `multiraft.cluster`.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from multiraft.ranges import keys
    from multiraft.ranges.database import Database, DatabaseStatistics, Pipeline
    from multiraft.ranges.everyday.lock import Lock
    from multiraft.ranges.everyday.snapshot import Snapshot
    from multiraft.ranges.feeds.change import Change, ChangePage
    from multiraft.ranges.legacy.claims import StoreState
    from multiraft.ranges.model.errors import (
        Abort,
        AccessDenied,
        BackupFailed,
        Compacted,
        Conflict,
        FunctionFailed,
        IdempotencyError,
        LockLost,
        SnapshotLost,
        TooManySnapshots,
        TransactionTooLarge,
        UnknownFunction,
        UpgradeInProgress,
        WatchConflict,
    )
    from multiraft.ranges.model.functions import Function, function
    from multiraft.ranges.model.item import Fields, Item
    from multiraft.ranges.model.limits import KEY_BYTES_MAX, KEYS_MAX, check_key
    from multiraft.ranges.model.values import Refused
    from multiraft.ranges.open import open_database
    from multiraft.ranges.reads.scans import Page
    from multiraft.ranges.remote.client.client import connect
    from multiraft.ranges.remote.server.server import serve_clients
    from multiraft.ranges.requests.request import Seen
    from multiraft.ranges.transactions.transaction import Transaction

__all__ = [
    "KEYS_MAX",
    "KEY_BYTES_MAX",
    "Abort",
    "AccessDenied",
    "BackupFailed",
    "Change",
    "ChangePage",
    "Compacted",
    "Conflict",
    "Database",
    "DatabaseStatistics",
    "Fields",
    "Function",
    "FunctionFailed",
    "IdempotencyError",
    "Item",
    "Lock",
    "LockLost",
    "Page",
    "Pipeline",
    "Refused",
    "Seen",
    "Snapshot",
    "SnapshotLost",
    "StoreState",
    "TooManySnapshots",
    "Transaction",
    "TransactionTooLarge",
    "UnknownFunction",
    "UpgradeInProgress",
    "WatchConflict",
    "check_key",
    "connect",
    "function",
    "keys",
    "open_database",
    "serve_clients",
]

# Imported on first use, so that reading a configuration file does not load the engine and RocksDB.
_EXPORTS = {
    "database": ("Database", "DatabaseStatistics", "Pipeline"),
    "model.errors": (
        "Abort",
        "AccessDenied",
        "BackupFailed",
        "Compacted",
        "Conflict",
        "FunctionFailed",
        "IdempotencyError",
        "LockLost",
        "SnapshotLost",
        "TooManySnapshots",
        "TransactionTooLarge",
        "UnknownFunction",
        "UpgradeInProgress",
        "WatchConflict",
    ),
    "everyday.lock": ("Lock",),
    "everyday.snapshot": ("Snapshot",),
    "feeds.change": ("Change", "ChangePage"),
    "model.functions": ("Function", "function"),
    "model.item": ("Fields", "Item"),
    "legacy.claims": ("StoreState",),
    "model.limits": ("KEYS_MAX", "KEY_BYTES_MAX", "check_key"),
    "open": ("open_database",),
    "remote.client.client": ("connect",),
    "remote.server.server": ("serve_clients",),
    "requests.request": ("Seen",),
    "reads.scans": ("Page",),
    "transactions.transaction": ("Transaction",),
    "model.values": ("Refused",),
}

if not TYPE_CHECKING:

    def __getattr__(name: str) -> Any:
        if name == "keys":
            return import_module(f"{__name__}.keys")
        for module, names in _EXPORTS.items():
            if name in names:
                value = globals()[name] = getattr(import_module(f"{__name__}.{module}"), name)
                return value
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})
