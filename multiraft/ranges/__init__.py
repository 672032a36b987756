"""An ordered, durable keyspace whose guarantees do not depend on where its ranges begin and end.

Applications use only the names exported here. Data types and network
protocols belong to them, and placement and routing to `multiraft.cluster`.
"""

from typing import TYPE_CHECKING

from multiraft.lazy import lazy_names
from multiraft.ranges import keys

if TYPE_CHECKING:
    from multiraft.database_errors import (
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
    from multiraft.ranges.database import Database, DatabaseStatistics
    from multiraft.ranges.everyday.lock import Lock
    from multiraft.ranges.everyday.snapshot import Snapshot
    from multiraft.ranges.feeds.change import Change, ChangePage
    from multiraft.ranges.legacy.claims import StoreState
    from multiraft.ranges.model.calls import Seen
    from multiraft.ranges.model.functions import Function, function
    from multiraft.ranges.model.item import Fields, Item
    from multiraft.ranges.model.limits import KEY_BYTES_MAX, KEYS_MAX, check_key
    from multiraft.ranges.model.pages import Page
    from multiraft.ranges.open import open_database
    from multiraft.ranges.pipeline import Pipeline
    from multiraft.ranges.remote.client.client import connect
    from multiraft.ranges.remote.server.server import serve_clients
    from multiraft.ranges.transactions.transaction import Transaction
    from multiraft.values import Refused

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

if not TYPE_CHECKING:
    __getattr__, __dir__ = lazy_names(
        __name__,
        {
            "multiraft.database_errors": (
                "Abort AccessDenied BackupFailed Compacted Conflict FunctionFailed IdempotencyError LockLost "
                "SnapshotLost TooManySnapshots TransactionTooLarge UnknownFunction UpgradeInProgress "
                "WatchConflict"
            ),
            "multiraft.values": "Refused",
            ".database": "Database DatabaseStatistics",
            ".everyday.lock": "Lock",
            ".everyday.snapshot": "Snapshot",
            ".feeds.change": "Change ChangePage",
            ".legacy.claims": "StoreState",
            ".model.calls": "Seen",
            ".model.functions": "Function function",
            ".model.item": "Fields Item",
            ".model.limits": "KEYS_MAX KEY_BYTES_MAX check_key",
            ".model.pages": "Page",
            ".open": "open_database",
            ".pipeline": "Pipeline",
            ".remote.client.client": "connect",
            ".remote.server.server": "serve_clients",
            ".transactions.transaction": "Transaction",
        },
    )
