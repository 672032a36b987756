"""An ordered, durable keyspace whose guarantees do not depend on where its ranges begin and end.

Applications use only the names exported here. Data types and network
protocols belong to them, and placement and routing to `multiraft.cluster`.
"""

from multiraft.ranges.database import Database, DatabaseStatistics, Pipeline
from multiraft.ranges.errors import (
    Abort,
    Conflict,
    FunctionFailed,
    IdempotencyError,
    TransactionTooLarge,
    UnknownFunction,
    WatchConflict,
)
from multiraft.ranges.functions import Function, function
from multiraft.ranges.item import Fields, Item
from multiraft.ranges.limits import KEY_BYTES_MAX, check_key
from multiraft.ranges.open import open_database
from multiraft.ranges.requests import Seen
from multiraft.ranges.scans import Page
from multiraft.ranges.transactions.transaction import Transaction
from multiraft.ranges.values import Refused

__all__ = [
    "KEY_BYTES_MAX",
    "Abort",
    "Conflict",
    "Database",
    "DatabaseStatistics",
    "Fields",
    "Function",
    "FunctionFailed",
    "IdempotencyError",
    "Item",
    "Page",
    "Pipeline",
    "Refused",
    "Seen",
    "Transaction",
    "TransactionTooLarge",
    "UnknownFunction",
    "WatchConflict",
    "check_key",
    "function",
    "open_database",
]
