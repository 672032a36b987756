"""An ordered, durable keyspace whose guarantees do not depend on where its ranges begin and end.

Applications, the key-value store included, use only the names exported here. Data types and network
protocols belong to them, and placement and routing to `multiraft.cluster`.
"""

from multiraft.ranges.errors import (
    Abort,
    Compacted,
    Conflict,
    FunctionFailed,
    IdempotencyError,
    TransactionTooLarge,
    UnknownFunction,
    UpgradeInProgress,
    WatchConflict,
)
from multiraft.ranges.functions import Function, function
from multiraft.ranges.item import Fields, Item
from multiraft.ranges.limits import KEY_BYTES_MAX, check_key
from multiraft.ranges.values import Refused

__all__ = [
    "KEY_BYTES_MAX",
    "Abort",
    "Compacted",
    "Conflict",
    "Fields",
    "Function",
    "FunctionFailed",
    "IdempotencyError",
    "Item",
    "Refused",
    "TransactionTooLarge",
    "UnknownFunction",
    "UpgradeInProgress",
    "WatchConflict",
    "check_key",
    "function",
]
