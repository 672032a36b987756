"""Writes a backup into a directory of this machine, which need not be a host's."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack, closing, suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, Final

import attrs
import cbor2
import trio

from multiraft.backup import MANIFEST, BackupWriter, Manifest, SavedRange, range_files, write_manifest
from multiraft.database_errors import BackupFailed
from multiraft.engine.host.saved import has_group_snapshots
from multiraft.errors import ConfigError, HostUnreachable, OutcomeUnknown
from multiraft.label import Label, write_label
from multiraft.ranges.backup.chain import Chain, RangeWriter
from multiraft.ranges.backup.pages import Segment
from multiraft.ranges.backup.protocol import CUT, LABEL, LEASE_S, READ, RELEASE, RENEW, check_pause, decode
from multiraft.runtime.threads import run_in_thread

RANGES_PER_HOST: Final = 2
RANGES_MAX: Final = 16
"""Ranges that are copied at a time."""
READ_ATTEMPTS: Final = 3
RETRY_S: Final = 0.2
RELEASE_S: Final = 1.0

Request = Callable[[bytes], Awaitable[bytes]]
"""Takes a request to `Database.serve_backup` on any host."""
Progress = Callable[[int, int, int], None]
"""Called with the ranges that are done, all ranges, and the bytes received."""


async def write_backup(
    request: Request,
    folder: str | os.PathLike[str],
    *,
    base: str | os.PathLike[str] | None = None,
    pause_s: float = 2,
    progress: Progress | None = None,
) -> Manifest:
    """See `Database.backup`."""
    check_pause(pause_s)
    path = Path(folder)
    try:
        chain = None if base is None else await run_in_thread(Chain, Path(base))
        with ExitStack() as lock:
            while not await run_in_thread(_claim, path, lock):  # noqa: ASYNC110 - another process has it
                await trio.sleep(RETRY_S)
            manifest = await _Copy(request, path, chain, progress).run(float(pause_s))
            # Last, when all files are on disk: it is what makes the directory a backup.
            await run_in_thread(write_manifest, path, manifest)
    except OSError as error:
        raise BackupFailed(f"cannot write the backup to {path}: {error}") from error
    return manifest


def _claim(folder: Path, lock: ExitStack) -> bool:
    """Lock the directory and remove what an interrupted backup has left. False: another one is running."""
    try:
        folder.mkdir(0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError("folder", f"{folder}: {error.strerror}") from None
    try:
        writer = lock.enter_context(closing(BackupWriter(folder, wait=False)))
    except BlockingIOError:
        return False
    if (folder / MANIFEST).exists() or has_group_snapshots(folder):
        raise ConfigError("folder", f"{folder} already has a backup; each one needs a new directory")
    writer.discard(range_files(folder))
    return True


class _Copy:
    def __init__(self, request: Request, folder: Path, base: Chain | None, progress: Progress | None) -> None:
        self._request, self._folder, self._base, self._progress = request, folder, base, progress
        self._id = os.urandom(16)
        self._manifest = Manifest(
            self._id.hex(),
            datetime.now(UTC).isoformat(timespec="seconds"),
            None if base is None else os.path.relpath(base.folder.resolve(), folder.resolve()),
            None if base is None else base.manifest.id,
        )
        self._done: list[SavedRange] = []
        self._round = self._total = self._bytes = 0

    async def _ask(self, method: str, *arguments: object) -> Any:
        return decode(await self._request(cbor2.dumps([method, self._id, *arguments])))

    async def run(self, pause_s: float) -> Manifest:
        try:
            self._round, pins = await self._ask(CUT, pause_s)
            await self._copy_all(pins)
            await self._save_label()
        finally:
            with trio.move_on_after(RELEASE_S, shield=True), suppress(Exception):  # else the lease ends them
                await self._ask(RELEASE)
        return attrs.evolve(self._manifest, ranges=sorted(self._done, key=lambda each: each.start))

    async def _save_label(self) -> None:
        """Without a name, settings or an origin it would say no more than the manifest."""
        answer = await self._repeat("the host", partial(self._request, cbor2.dumps([LABEL, self._id])))
        label = Label.decode(decode(answer), "the host's label")
        if label.application or label.settings or label.restored:
            await run_in_thread(write_label, self._folder, label)

    async def _copy_all(self, pins: Sequence[Any]) -> None:
        by_host, errors = defaultdict[str, list[SavedRange]](list), list[Exception]()
        for *fields, _, _, address in pins:
            by_host[address].append(SavedRange(*fields))
        self._total, limit = len(pins), trio.Semaphore(RANGES_MAX)

        async def work(address: str, todo: list[SavedRange]) -> None:
            try:
                async with limit:
                    while todo:
                        await self._copy(address, todo.pop())
            except Exception as error:
                errors.append(error)
            if errors or len(self._done) == self._total:
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for address, todo in [*by_host.items()] * RANGES_PER_HOST:
                nursery.start_soon(work, address, todo)
            while not nursery.cancel_scope.cancel_called:
                await trio.sleep(LEASE_S / 6)
                with trio.move_on_after(LEASE_S / 6), suppress(Exception):  # the reads report failures
                    await self._ask(RENEW)
        if errors:
            raise errors[0]

    async def _copy(self, address: str, saved: SavedRange) -> None:
        path, marks = self._manifest.file(self._folder, saved), self._base and self._base.marks(saved)
        position: bytes | None = b""
        create = partial(RangeWriter, path, saved, incremental=self._base is not None)
        with closing(await run_in_thread(create)) as writer:
            while position is not None:
                found, position = await self._read(address, saved.group, position, marks)
                segments = [*map(Segment._make, found)]
                await run_in_thread(self._write, writer, segments)
                self._bytes += sum(len(each.block) for each in segments)
                if position is None:
                    self._done.append(await run_in_thread(writer.finish))
                if self._progress is not None:
                    self._progress(len(self._done), self._total, self._bytes)

    async def _read(self, address: str, *arguments: object) -> Any:
        ask = partial(self._ask, READ, address, self._round, *arguments)
        return await self._repeat(f"the host at {address}, which had pinned a range", ask)

    async def _repeat(self, whom: str, ask: Callable[[], Awaitable[Any]]) -> Any:
        reason = "it does not answer"
        for _ in range(READ_ATTEMPTS):
            try:
                with trio.move_on_after(LEASE_S):
                    return await ask()
            except (HostUnreachable, OutcomeUnknown) as error:
                reason = str(error)
            await trio.sleep(RETRY_S)
        raise BackupFailed(f"lost {whom}: {reason}")

    def _write(self, writer: RangeWriter, segments: Sequence[Segment]) -> None:
        for segment in segments:
            if self._base is None:
                writer.add_block(segment.block, segment.rows)
            else:
                writer.add(self._base.difference(segment))
