"""The part of `check_machine` for machines that store the receipts of idempotency keys."""

from __future__ import annotations

from collections.abc import Sequence
from typing import cast

from multiraft.cluster.machine.receipts import KeyedEntry, TimedEntry, Token, digest_of, stored_receipt
from multiraft.interfaces import StateMachine
from multiraft.runtime.moment import Moment
from multiraft.types import Entry, KeyRange

START_MS = 1_800_000_000_000


def with_tokens(entries: Sequence[Entry], keys: Sequence[bytes]) -> list[Entry]:
    """Give most entries an idempotency key. Every third one expires with the next receipt."""
    found = [*entries]
    for at, each in enumerate(entries):
        if at % 4 != 3:
            token = Token(digest_of(b"%d" % at), START_MS + at, START_MS + at + (1 if at % 3 == 1 else 10**9))
            found[at] = KeyedEntry(each.index, each.term, each.data, keys[at] if keys else b"", token)
    return found


def with_moments(entries: Sequence[Entry]) -> list[Entry]:
    """As a cluster gives them to a `SqliteMachine`."""
    found: list[Entry] = []
    for at, each in enumerate(entries):
        moment = Moment(START_MS + at, digest_of(b"%d" % at))
        if isinstance(each, KeyedEntry):
            found.append(KeyedEntry(each.index, each.term, each.data, each.key, each.token, moment))
        else:
            found.append(TimedEntry(each.index, each.term, each.data, cast("bytes", each.key), moment))
    return found


def check_receipts(
    machine: StateMachine, entries: Sequence[Entry], results: Sequence[object], owned: KeyRange | None = None
) -> None:
    """The machine has applied as many entries as there are `results`.

    Args:
        owned: Its keys after a split or merge. Then only missing receipts are reported.
    """
    keyed = [(at, each) for at, each in enumerate(entries) if isinstance(each, KeyedEntry)]
    now_ms = max((each.token.time_ms for at, each in keyed if at < len(results)), default=0)
    for at, entry in keyed:
        found = stored_receipt(machine, entry.key, entry.token.id)
        what = f"the receipt of the entry at {entry.index}"
        is_live = at < len(results) and entry.token.expires_ms > now_ms
        if is_live and found is None and (owned is None or entry.key in owned):
            raise AssertionError(
                f"find_receipt lacks {what}: store it in the entry's transaction, and carry it through "
                "snapshot, restore, split and merge"
            )
        if found is None or owned is not None:
            continue
        if at >= len(results):
            raise AssertionError(f"find_receipt has {what}, which is not applied")
        if not is_live:
            raise AssertionError(f"{what} has expired: delete those with expires_ms <= receipt.time_ms")
        if found != entry.receipt(results[at]).data:
            raise AssertionError(f"find_receipt returned {found!r:.80}, which is not the data of {what}")
