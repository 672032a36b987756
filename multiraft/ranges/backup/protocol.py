"""The requests of a backup: CBOR arrays `[method, backup id, ...]`, answered by `[error, value]`.

From the copying side to any host:

    CUT      pause_s                                          the last round's number, and its pins
    READ     address, round, group, position, base's marks    segments, and the next position
    RENEW, RELEASE
    LABEL                                                     the host's label

Between hosts, also `PIN round, pause_s, timeout_s` and `RESUME round`; READ has no address there.

Snapshots use the same requests between hosts, under `SNAPSHOT_CALL`. Their PIN adds the span to pin and the
span to pause. `MOMENT round, time, now, span` asks whether a round's pins are also the state at that time.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import cbor2

from multiraft import cbor
from multiraft.database_errors import BackupFailed, Conflict, TooManySnapshots, UpgradeInProgress
from multiraft.errors import HostUnreachable, NoLeader, OutcomeUnknown
from multiraft.records import Record

CALL: Final = "ranges-backup"
CUT, PIN, RESUME, READ, RENEW, RELEASE = "cut", "pin", "resume", "read", "renew", "release"
LABEL: Final = "label"
SNAPSHOT_CALL: Final = "ranges-snapshot"
CALLS, PAGE, MOMENT = "calls", "page", "moment"
LEASE_S: Final = 60.0
"""Pins keep RocksDB from deleting files, so they are dropped unless their backup renews them."""
PAUSE_S_MAX: Final = 30.0
ITEMS_MAX: Final = 1 << 24
_ERRORS: Final = (UpgradeInProgress, TooManySnapshots, Conflict, NoLeader, HostUnreachable, OutcomeUnknown)


class Cut(Record, method=CUT):
    start: bytes
    end: bytes | None
    pause_s: Any


class PinRead(Record):
    id: bytes
    round: int
    address: str
    group: int


class ReadCalls(PinRead, method=CALLS):
    calls: Sequence[Any]


class ReadPage(PinRead, method=PAGE):
    start: bytes
    end: bytes | None
    limit: int
    reverse: bool


class Renew(Record, method=RENEW):
    id: bytes
    addresses: list[str]


class Release(Renew, method=RELEASE): ...


SnapshotRequest = Cut | ReadCalls | ReadPage | Renew | Release
"""What the reading side of a snapshot asks of its host."""


def check_pause(pause_s: float) -> None:
    if type(pause_s) not in (int, float) or not 0 <= pause_s <= PAUSE_S_MAX:
        raise ValueError(f"pause_s must be between 0 and {PAUSE_S_MAX:g}, not {pause_s!r}")


def encode_error(error: Exception) -> bytes:
    kind = next((each for each in _ERRORS if isinstance(error, each)), BackupFailed)
    return cbor2.dumps([kind.__name__, str(error)])


def decode(answer: bytes) -> Any:
    """Return an answer's value, or raise its error."""
    error, value = cbor.loads(answer, items_max=ITEMS_MAX)
    if error is not None:
        raise next((each for each in _ERRORS if each.__name__ == error), BackupFailed)(value)
    return value
