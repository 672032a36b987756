"""Exactly-once proposals for plain state machines. Replicated: time comes only from the entries.

Applying a proposal with an idempotency key leaves a *receipt* with its result. A durable machine stores
receipts itself; `MemoryReceipts` holds those of other machines. The outcome must not depend on how entries
are batched.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from hashlib import blake2b
from itertools import chain
from typing import Final, NamedTuple

import attrs
import cbor2

from multiraft import native
from multiraft.backup import RECEIPTS_MARK as MARK
from multiraft.cbor import sort_sets
from multiraft.engine.groups.contract import PromiseBroken, results_of
from multiraft.errors import IdempotencyError
from multiraft.interfaces import StateMachine
from multiraft.runtime.moment import Moment
from multiraft.types import Entry, Index, KeyRange, Receipt

HASH_BYTES: Final = 16
CHUNK_BYTES: Final = 256 << 10


class Token(NamedTuple):
    """What a proposal with an idempotency key carries."""

    id: bytes
    time_ms: int
    expires_ms: int
    checked: Index = 0
    """The proposer found no receipt at this index. So the log after it shows whether this is a repeat."""


class Lookup(NamedTuple):
    """The query for a receipt."""

    key: bytes
    token: Token


Lookup.multiraft_hook = "find_receipt"  # type: ignore[attr-defined]  # see `hook_of`


class Stored(NamedTuple):
    """The content of a receipt, and the result of a proposal with an idempotency key."""

    expires_ms: int
    digest: bytes
    result: bytes | str
    """As CBOR, or why it could not be encoded."""

    def result_for(self, data: bytes) -> object:
        if self.digest != digest_of(data):
            raise IdempotencyError("this idempotency key was already used with different data")
        if isinstance(self.result, str):
            raise TypeError(f"the proposal was applied, but CBOR cannot encode its result, {self.result}")
        return native.loads(self.result)


@attrs.define
class TimedEntry(Entry):
    """For a machine that wants moments."""

    key: bytes
    moment: Moment


@attrs.define
class KeyedEntry(Entry):
    key: bytes
    token: Token
    moment: Moment | None = None

    def receipt(self, result: object) -> Receipt:
        encoded: bytes | str
        try:
            encoded = sort_sets(native.dumps(result))
        except (cbor2.CBOREncodeError, ValueError, RecursionError):
            encoded = f"of type {type(result).__name__}"
        token = self.token
        data = native.dumps((token.expires_ms, digest_of(self.data), encoded))
        return Receipt(token.id, data, self.key, token.time_ms, token.expires_ms)


def digest_of(data: bytes) -> bytes:
    return blake2b(data, digest_size=HASH_BYTES).digest()


def stores_receipts(machine: StateMachine) -> bool:
    kind = type(machine)
    return kind.find_receipt is not StateMachine.find_receipt or "find_keyed_receipt" in kind.multiraft_hooks


def stored_receipt(machine: StateMachine, key: bytes, receipt_id: bytes) -> bytes | None:
    if "find_keyed_receipt" in machine.multiraft_hooks:
        return machine.find_keyed_receipt(key, receipt_id)
    return machine.find_receipt(receipt_id)


def would_lose_receipts(machine: StateMachine) -> bool:
    """Whether the machine is durable and lacks the hook. Does no I/O, as reading `applied_index` might."""
    has_index = "applied_index" in vars(machine) or type(machine).applied_index != 0
    return (has_index or machine.snapshot_on_demand) and not stores_receipts(machine)


class MemoryReceipts(OrderedDict[bytes, Receipt]):
    """By id, oldest first."""

    def add(self, receipt: Receipt) -> None:
        self.pop(receipt.id, None)
        while self and next(iter(self.values())).expires_ms <= receipt.time_ms:
            self.popitem(last=False)
        self[receipt.id] = receipt

    def split_off(self, kept: KeyRange) -> MemoryReceipts:
        moved = [each.id for each in self.values() if each.key not in kept]
        return MemoryReceipts((each, self.pop(each)) for each in moved)

    def chunks(self) -> Iterator[bytes]:
        """Captures now, and encodes when it is iterated."""
        return _chunks([*self.values()])

    def restore(self, chunks: Iterable[bytes]) -> Iterator[bytes]:
        """Load the receipts of a snapshot, and return the rest of it."""
        self.clear()
        rest = iter(chunks)
        for chunk in rest:
            if chunk[: len(MARK)] != MARK:
                return chain([chunk], rest)
            self.update((row[0], Receipt(*row)) for row in cbor2.loads(chunk[len(MARK) :]))
        return rest


def _chunks(receipts: list[Receipt]) -> Iterator[bytes]:
    first = size = 0
    for last, each in enumerate(receipts, 1):
        size += len(each.data) + len(each.key)
        if size >= CHUNK_BYTES or last == len(receipts):
            yield MARK + cbor2.dumps(receipts[first:last])
            first, size = last, 0


def find(machine: StateMachine, memory: MemoryReceipts, key: bytes, token: Token) -> Stored | None:
    """The receipt for a token, unless it has expired."""
    if stores_receipts(machine):
        data = stored_receipt(machine, key, token.id)
    else:
        data = memory[token.id].data if token.id in memory else None
    if data is None:
        return None
    try:
        stored = Stored(*native.loads(data))
    except (cbor2.CBORDecodeError, TypeError):
        raise PromiseBroken(f"find_receipt returned {data!r:.80}: return `receipt.data` or None") from None
    return stored if stored.expires_ms > token.time_ms else None


def apply_once(machine: StateMachine, memory: MemoryReceipts, entries: Sequence[Entry]) -> list[object]:
    """Apply the entries that are not repeats. The result of each `KeyedEntry` is a `Stored`."""
    results: list[object] = []
    batch: list[Entry] = []
    ids: set[bytes] = set()
    is_in_memory = not stores_receipts(machine)

    def flush() -> None:
        applied = results_of(machine.apply([*batch]), len(batch)) if batch else ()
        for entry, result in zip(batch, applied, strict=True):
            receipt = entry.receipt(result)
            results.append(result if receipt is None else Stored(*native.loads(receipt.data)))
            if receipt is not None and is_in_memory:
                memory.add(receipt)
        batch.clear()
        ids.clear()

    for entry in entries:
        if isinstance(entry, KeyedEntry):
            if entry.token.id in ids or find(machine, memory, entry.key, entry.token):
                flush()  # before deciding, because earlier entries may store or expire this receipt
                if stored := find(machine, memory, entry.key, entry.token):
                    results.append(stored)
                    continue
            ids.add(entry.token.id)
        batch.append(entry)
        if ids and is_in_memory:
            flush()  # encode the result now: it may be state that later entries mutate
    flush()
    return results
