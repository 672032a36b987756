"""What links and connections need to know of any request, and the messages that every service has."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, TypedDict

from multiraft.records import Record


class Message(Record):
    """A client's request. docs/client-protocol.md describes each."""

    is_poll = False
    is_cancellable = False
    """The host stops retrying it when it hears that the caller has left."""
    is_withdrawable = False
    """It may wait for admission, and nothing is left half done if it is cancelled."""
    is_windowed = True
    """A client holds it back after a `SlowDown`."""

    @property
    def is_read(self) -> bool:
        """Whether it can run again if its reply has to wait for memory."""
        return False

    @property
    def is_write(self) -> bool:
        """Whether it counts when leaders follow their writers."""
        return False

    @property
    def is_stale(self) -> bool:
        """Whether any replica can answer it."""
        return getattr(self, "stale", False)

    def routing_key(self) -> bytes | None:
        """The key whose leader serves it best, if there is one. Its lists need not be valid."""
        try:
            key = self._key()
        except (LookupError, TypeError, ValueError):
            return None
        return key if isinstance(key, bytes) else None

    def machine_keys(self) -> Iterable[bytes]:
        """The keys for whose state machines it may have to wait. Only for a request that this client made."""
        key = self.routing_key()
        return () if key is None else (key,)

    def _key(self) -> object:
        return None


class Ping(Message, method="ping"):
    is_windowed = False


class Greet(Message, method="hello"):
    is_windowed = False


class ListHosts(Message, method="hosts"): ...


class Cancel(Message, method="cancel"):
    id: int


class Withdraw(Message, method="withdraw"):
    """The callers of these requests have left. Each is still answered."""

    ids: Sequence[int]
    unsent: int = 0
    """Further callers that have left since the last of these, while their requests waited in the client."""
    timeout_ms: int = 0
    """After how long the client's callers give up."""

    def is_valid(self) -> bool:
        return 0 <= self.unsent < 1 << 32 and 0 <= self.timeout_ms < 1 << 32


class AskForHints(Message, method="hints"):
    mode: str
    dialled: str
    ends: Sequence[Any]
    """The host's end of the connection and the client's, as the client sees them."""

    def is_valid(self) -> bool:
        match self.ends:
            case [[str(), _], [str(), _]]:
                return self.mode in ("auto", "always", "hinted")
        return False


class Hello(TypedDict, total=False):
    """The reply to `Greet`. Clients of 0.7 need `current`, `withdraws` and `peeks`, which are always true."""

    cluster: str
    host: str
    address: str | None
    now_ms: int
    request_bytes: int
    current: bool
    ready: bool
    trouble: str | None
    silent: list[str]
    proposal_bytes: int
    withdraws: bool
    peeks: bool
    working: bool
    at_work: list[tuple[bytes, bytes | None, bool]] | None
    occupied: list[tuple[bytes, bytes | None]] | None


def is_hello(result: object) -> bool:
    match result:
        case {"cluster": str(), "host": str(), "now_ms": int(), "request_bytes": int()}:
            return True
    return False


class Hint(Record):
    """The client address of the leader of some keys. None means the host that the client has dialled."""

    start: bytes
    end: bytes | None
    address: str | None
    has_replica: Any = None


class SlowDown(Record):
    """From an overloaded host: keep only this part of the calls for these spans in flight."""

    factor: float
    spans: Sequence[tuple[bytes, bytes | None]]

    def is_valid(self) -> bool:
        return 0 <= self.factor <= 1
