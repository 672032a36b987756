"""Fetches a snapshot of every range of a cluster of plain state machines, through one host.

Ranges split and merge meanwhile. So it goes by the keys that each file turns out to have: a file replaces the
earlier ones that it overlaps, and fetching goes on until every key is in exactly one.
"""

from __future__ import annotations

import os
import time
from bisect import bisect_right
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Any, Final, NamedTuple

import attrs
import cbor2

from multiraft.cli.admin import Api, HostRefused
from multiraft.engine.host.saved import saved_heads
from multiraft.errors import MultiraftError
from multiraft.label import Label
from multiraft.runtime import system
from multiraft.types import KeyRange

AT_ONCE: Final = 8
ROUNDS_MAX: Final = 100
ATTEMPTS: Final = 3
PAUSE_S: Final = 1.0


class Piece(NamedTuple):
    """A range's file. Without one, a span that has no range."""

    keys: KeyRange
    group: int = 0
    file: Path | None = None


class Cover:
    """Disjoint pieces, in key order. No I/O."""

    def __init__(self) -> None:
        self.pieces: list[Piece] = []

    def _after(self, key: bytes) -> int:
        return bisect_right(self.pieces, key, key=lambda each: each.keys.start)

    def has(self, key: bytes) -> bool:
        return (at := self._after(key)) > 0 and key in self.pieces[at - 1].keys

    def add(self, piece: Piece) -> list[Piece]:
        """Returns those that it replaces."""
        first = last = self._after(piece.keys.start) - self.has(piece.keys.start)
        while last < len(self.pieces) and self.pieces[last].keys.meets(piece.keys):
            last += 1
        replaced, self.pieces[first:last] = self.pieces[first:last], [piece]
        return replaced

    def missing(self, starts: list[bytes]) -> list[bytes]:
        """The first key of each gap, and those of `starts` that lie in gaps."""
        ends = [each.keys.end for each in self.pieces if each.keys.end is not None]
        return sorted(key for key in {b"", *starts, *ends} if not self.has(key))


def label_in(answer: Mapping[str, Any]) -> Label | None:
    """None: the host exports no ranges."""
    return Label.decode(answer["label"], "the host's label") if "label" in answer else None


class RangeBackup:
    """Raises: NoCluster if the host cannot export ranges.

    Attributes:
        starts: The group at each first key, when the backup began.
        failed: Why the range at a key could not be fetched.
    """

    def __init__(self, api: Api, timeout_s: float) -> None:
        self._api, self._timeout_s, self.cover = api, timeout_s, Cover()
        self._has_ended = False
        layout = self._ask()
        self.cluster: bytes = layout["cluster"].encode()
        self.starts: dict[bytes, int] = layout["starts"]
        self.label = label_in(layout)
        self.failed: dict[bytes, str] = {}
        for start, end in layout["vacant"]:
            self.cover.add(Piece(KeyRange(start, end)))

    def _ask(self, **body: object) -> Any:
        if self._has_ended:
            raise HostRefused("the backup was interrupted")
        return cbor2.loads(self._api.post_for_cbor("cluster/export", body, self._timeout_s))

    def _add(self, piece: Piece) -> None:
        for old in filter(None, [each.file for each in self.cover.add(piece)]):
            old.unlink()

    def fetch_all(self, staging: Path, say: Callable[[str], None]) -> None:
        pool, failures = ThreadPoolExecutor(AT_ONCE), 0
        try:
            for _ in range(ROUNDS_MAX):
                keys, self.failed = self.cover.missing([*self.starts]), {}
                for key, fetching in [(key, pool.submit(self._fetch, key, staging)) for key in keys]:
                    try:
                        piece = fetching.result()
                    except MultiraftError as error:
                        self.failed[key] = str(error).removesuffix("; the change may still have been applied")
                    else:
                        self._add(piece)
                    say(f"ranges: {len(self.cover.pieces):,} of about {len(self.starts):,}")
                failures = failures + 1 if len(self.failed) == len(keys) else 0
                if not keys or failures + 1 >= ATTEMPTS:
                    self._complete_label()
                    return
                time.sleep(PAUSE_S if self.failed else 0)
            raise HostRefused("nothing was saved, because ranges kept splitting and merging; try again")
        finally:
            self._has_ended = True
            pool.shutdown(cancel_futures=True)

    def _complete_label(self) -> None:
        if (label := self.label) is not None:
            groups = [each.group for each in self.cover.pieces if each.file is not None]
            if label.ranges == "auto" and {*groups} - {*self.starts.values()}:  # perhaps created meanwhile
                label = (label_in(self._ask()) or label).extended(label)
            self.label = attrs.evolve(label, sparse=len(groups) < len(self.cover.pieces))

    def _fetch(self, key: bytes, staging: Path) -> Piece:
        export = self._ask(key=key.hex())
        if "vacant" in export:
            return Piece(KeyRange(*export["vacant"]))
        with NamedTemporaryFile(dir=staging, delete=False) as file:
            try:
                while file.tell() < export["bytes"]:
                    file.write(self._ask(address=export["address"], name=export["name"], offset=file.tell()))
            except MultiraftError:
                os.unlink(file.name)
                raise
            file.flush()
            system.sync_all(file.fileno())
        return _piece_in(export["group"], staging / Path(file.name).name)


def _piece_in(group: int, file: Path) -> Piece:
    for _, head in saved_heads({group: file}).values():
        if head.key_range is not None:
            return Piece(head.key_range, group, file)
    raise HostRefused(f"{file} is damaged, or not the snapshot of a range")
