"""`multiraft restore --live`: copies keys from a backup into a running cluster."""

from __future__ import annotations

import secrets
from collections.abc import Iterable
from itertools import chain
from pathlib import Path
from typing import Any, Final

from rich.progress import BarColumn, MofNCompleteColumn, TimeRemainingColumn

from multiraft.backup import read_manifest
from multiraft.cli.admin import Api, HostRefused
from multiraft.cli.data import database, span_of
from multiraft.cli.items import read_items
from multiraft.cli.output import print_json, progress_bar
from multiraft.counts import count
from multiraft.engine.host.saved import why_incomplete
from multiraft.errors import MultiraftError
from multiraft.ranges.backup.chain import Chain
from multiraft.ranges.backup.items import CALL_BYTES, PART_BYTES, PART_FIELDS, Part, SavedItems
from multiraft.ranges.display import key_text
from multiraft.ranges.everyday.lock import HOLDER
from multiraft.ranges.model.functions import STANDARD
from multiraft.ranges.model.item import INCOMPLETE
from multiraft.ranges.model.limits import LEASE
from multiraft.ranges.model.standard import LOAD, LOAD_PART, is_incomplete
from multiraft.ranges.state.rows import Head
from multiraft.sync import Database

BATCH_KEYS: Final = 500
NAMED_MAX: Final = 20


class _Copy:
    """Whether a key exists is decided by the write itself, so a concurrent write is never overwritten."""

    def __init__(self, db: Database, saved: SavedItems, *, overwrite: bool, dry_run: bool) -> None:
        self._db, self._saved, self._overwrite, self._dry_run = db, saved, overwrite, dry_run
        self.restored = self.existing = self.expired = self.lock_keys = 0
        self.first: list[str] = []
        self.incomplete: list[str] = []
        """Keys that were being restored when the backup was taken."""
        self._calls: list[tuple[Any, ...]] = []
        self._load = 0.0
        """How full the batch is."""
        self._now_ms = db.now_ms()

    def add(self, key: bytes, head: Head) -> None:
        if head.value.startswith(HOLDER) or (head.expires and key.endswith(LEASE)):
            self.lock_keys += 1
            return
        if 0 < head.expires <= self._now_ms:
            self.expired += 1
            return
        if is_incomplete(head.value, head.field_count):
            self.incomplete.append(key_text(key))
            return
        parts = self._saved.parts(key, head)
        first = next(parts)
        if not (first.is_last or self._dry_run):
            self._note(key, self._load_parts(key, head, chain([first], parts)))
            return
        load = max(
            1 / BATCH_KEYS, (first.size + len(head.value)) / PART_BYTES, len(first.fields) / PART_FIELDS
        )
        if self._load + load > 1:
            self.flush()
        arguments = self._overwrite, head.value, head.tag, head.expires, first.fields
        self._calls.append((STANDARD[LOAD], key, *arguments))
        self._load += load

    def _load_parts(self, key: bytes, head: Head, parts: Iterable[Part]) -> bool:
        """Returns False if the key exists, or if another write replaces or deletes it meanwhile."""
        after, own = self._overwrite, INCOMPLETE | secrets.randbits(30) << 32
        for part in parts:
            value = head.value if part.is_last or part.size + len(head.value) <= CALL_BYTES else b""
            arguments = 0 if part.is_last else own, value, head.tag, head.expires, part.fields
            if not self._db.call(STANDARD[LOAD_PART], key, after, *arguments):
                return False
            after = own  # type: ignore[assignment]  # see `load_part`
        return True

    def flush(self) -> None:
        calls, self._calls, self._load, self._now_ms = self._calls, [], 0, self._db.now_ms()
        keys = [call[1] for call in calls]
        if self._dry_run:
            items = read_items(self._db, () if self._overwrite else keys, 0)
            kept = {item.key for item in items if not is_incomplete(item.value, item.field_count)}
            results = [key not in kept for key in keys]
        else:
            results = self._db.batch(calls)
        for key, is_written in zip(keys, results, strict=True):
            self._note(key, is_written)

    def _note(self, key: bytes, is_written: bool) -> None:
        self.restored += is_written
        self.existing += not is_written
        if is_written and len(self.first) < NAMED_MAX:
            self.first.append(key_text(key))


def restore_live(
    folder: Path,
    prefix: str | None,
    api: Api,
    timeout_s: float,
    *,
    overwrite: bool,
    dry_run: bool,
    as_json: bool,
) -> None:
    span = span_of(prefix)
    columns = "{task.description}", BarColumn(), MofNCompleteColumn(), "keys", TimeRemainingColumn()
    with database(api, timeout_s) as db, progress_bar(not as_json, *columns) as bar:
        task = bar.add_task("verifying", total=None)
        if (reason := why_incomplete(folder)) is not None:
            raise HostRefused(f"the backup is incomplete, and nothing was restored: {reason}")
        if read_manifest(folder) is None:
            raise HostRefused(f"--live needs a consistent backup, but {folder} was saved group by group")
        saved = SavedItems(Chain(folder), *span)
        copy = _Copy(db, saved, overwrite=overwrite, dry_run=dry_run)
        total = 0 if bar.disable else sum(1 for _ in saved.heads())
        bar.update(task, description="comparing" if dry_run else "restoring")
        try:
            for key, head in bar.track(saved.heads(), total, task_id=task):
                copy.add(key, head)
            copy.flush()
        except MultiraftError as error:
            raise HostRefused(f"{error}; stopped after {count(copy.restored, 'key')}, run it again") from None
    _report(copy, dry_run=dry_run, as_json=as_json)
    if copy.incomplete:
        raise HostRefused(
            f"skipped {count(len(copy.incomplete), 'key')}, such as {copy.incomplete[0]}, whose earlier "
            "restore was incomplete when this backup was taken: use the backup of that restore"
        )


def _report(copy: _Copy, *, dry_run: bool, as_json: bool) -> None:
    if as_json:
        print_json(
            {
                "dry_run": dry_run,
                "restored": copy.restored,
                "existing": copy.existing,
                "expired": copy.expired,
                "lock_keys": copy.lock_keys,
            }
        )
        return
    if not (copy.restored or copy.existing or copy.expired or copy.lock_keys):
        print("the backup has no such keys")
        return
    print(f"{'would restore' if dry_run else 'restored'} {count(copy.restored, 'key')}")
    for name in copy.first if dry_run else ():
        print(f"  {name}")
    if dry_run and copy.restored > NAMED_MAX:
        print(f"  and {copy.restored - NAMED_MAX:,} more")
    if copy.existing:
        print(f"skipped {count(copy.existing, 'existing key')}; --overwrite replaces those")
    if copy.lock_keys:
        print(f"skipped {count(copy.lock_keys, 'lock key')}; locks are not restored")
    if copy.expired:
        print(f"skipped {count(copy.expired, 'expired key')}")
