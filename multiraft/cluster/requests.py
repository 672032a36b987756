"""The requests of `connect_cluster`, and their replies."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final

from multiraft.records import Record
from multiraft.remote.messages import Message

PAIRS_MAX: Final = 4096
ONCE_BYTES: Final = 16


class _AtKey(Message):
    key: bytes
    is_withdrawable = True

    def _key(self) -> bytes:
        return self.key


class Propose(_AtKey, method="propose"):
    data: Any
    idempotency_key: Any


class ProposeMany(Message, method="propose_many"):
    pairs: Sequence[tuple[bytes, bytes]]
    is_withdrawable = True

    def is_valid(self) -> bool:
        return 0 < len(self.pairs) <= PAIRS_MAX

    def _key(self) -> bytes:
        return self.pairs[0][0]

    def machine_keys(self) -> Iterable[bytes]:
        return (key for key, _ in self.pairs)


class ProposeOnce(ProposeMany, method="propose_once"):
    """For POST, which a proxy may repeat. `once` is random, and makes an idempotency key for each pair."""

    once: bytes

    def is_valid(self) -> bool:
        return super().is_valid() and len(self.once) == ONCE_BYTES


class Query(_AtKey, method="query"):
    request: Any
    stale: bool
    is_read = True


class QueryPart(_AtKey, method="part"):
    request: Any
    is_read = True


class FindEnd(_AtKey, method="end"): ...


class Entries(Message, method="entries"):
    key: bytes
    after: int
    group: int | None
    is_read = is_poll = True

    def is_valid(self) -> bool:
        return 0 < self.after < 1 << 63


class CreateRange(Message, method="create_range"):
    start: bytes
    end: bytes | None


class DropRange(Message, method="drop_range"):
    start: bytes
    force: bool

    def machine_keys(self) -> Iterable[bytes]:
        return (self.start,)


class OpenExport(_AtKey, method="export"): ...


class ReadExport(Message, method="read_export"):
    address: str
    name: str
    offset: int
    is_read = True

    def is_valid(self) -> bool:
        return 0 <= self.offset < 1 << 62


class ListTenants(Message, method="tenants"):
    after: str
    is_read = True


REQUESTS: Final = (
    *(Propose, ProposeMany, ProposeOnce, Query, QueryPart, FindEnd, Entries),
    *(CreateRange, DropRange, OpenExport, ReadExport, ListTenants),
)


class Located(Record):
    """A result, with its key's range and that range's leader if they are known."""

    result: Any
    start: bytes | None = None
    end: bytes | None = None
    leader: str | None = None
