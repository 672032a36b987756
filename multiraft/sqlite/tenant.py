"""`Tenant`: the calls on one database of a cluster of `Tenants`.

Each call is written once, as a coroutine. With a blocking cluster it never suspends, and runs at once.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import tempfile
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from datetime import date, datetime
from functools import wraps
from hashlib import file_digest
from io import BufferedReader, BytesIO
from pathlib import Path
from typing import Any, Concatenate, Final, NamedTuple, ParamSpec, TypeVar
from uuid import UUID
from weakref import WeakSet

import cbor2
import trio

from multiraft.database_errors import Abort
from multiraft.errors import (
    ConfigError,
    HostUnreachable,
    MultiraftError,
    NoSuchRange,
    OutcomeUnknown,
    ProposalTooLarge,
    SnapshotUnavailable,
)
from multiraft.runtime.threads import run_in_thread
from multiraft.sqlite import transfer
from multiraft.sqlite.notes import script_digest
from multiraft.sqlite.tenants import HELLO, SCRIPTS
from multiraft.sqlite.uploads import INTERRUPTED

P = ParamSpec("P")
R = TypeVar("R")

PART_BYTES: Final = 512 << 10
PART_BYTES_MIN: Final = 1 << 10
ATTEMPTS_MAX: Final = 5
"""At a dump while hosts fail, or at a long script while other clients send theirs."""

Parameters = Sequence[object] | Mapping[str, object]
IdempotencyKey = bytes | str | UUID | None

_greeted: Final = WeakSet[Any]()
"""Clusters that are known to run `Tenants`."""


class Result(NamedTuple):
    """Of one statement. The fields are those of a `sqlite3.Cursor`, and `columns` has the names."""

    columns: list[str]
    rows: list[tuple[Any, ...]]
    rowcount: int
    lastrowid: int | None


def _awaited_or_blocking(
    method: Callable[Concatenate[Tenant, P], Coroutine[Any, Any, object]],
) -> Callable[Concatenate[Tenant, P], Any]:
    @wraps(method)
    def call(tenant: Tenant, /, *args: P.args, **options: P.kwargs) -> Any:
        steps = method(tenant, *args, **options)
        if not tenant._blocks:
            return steps
        try:
            steps.send(None)
        except StopIteration as end:
            return end.value
        raise AssertionError("a call of a blocking cluster has suspended")

    return call


class Tenant:
    """One SQLite database in a cluster of `Tenants`. It is cheap, and holds nothing that must be closed.

    `cluster` comes from any `connect_cluster` or `open_cluster`. Await the calls if you await those of the
    cluster. Wrong SQL raises `Abort`, and a tenant that does not exist `NoSuchRange`.
    """

    def __init__(self, cluster: Any, name: str) -> None:
        if not isinstance(name, str):
            raise TypeError(f"a tenant's name is a str, not {type(name).__name__}")
        if not name:
            raise ValueError("a tenant's name must not be empty")
        self.name, self._key, self._cluster = name, name.encode(), cluster
        self._blocks: bool = getattr(cluster, "_blocks", False)

    def __repr__(self) -> str:
        return f"<Tenant {self.name!r}>"

    @staticmethod
    def names(cluster: Any) -> Any:
        """Return a sorted list of all tenants' names. Await it if you await the calls of `cluster`.

        It has each tenant that was created before the call, and not dropped.

        Raises:
            NoLeader: The directory group has no quorum.
        """
        if not hasattr(cluster, "_tenant_names"):
            raise TypeError(
                f"give a cluster from connect_cluster or open_cluster, not {type(cluster).__name__}"
            )
        return cluster._tenant_names()

    @_awaited_or_blocking
    async def create(self) -> None:
        """Create it, unless it exists."""
        await self._create()

    @_awaited_or_blocking
    async def drop(self) -> None:
        """Delete it permanently, with all its data."""
        await self._ask(self._cluster.drop_range, self._key)

    @_awaited_or_blocking
    async def execute(
        self, sql: str, parameters: Parameters = (), idempotency_key: IdempotencyKey = None
    ) -> Result:
        """Run one statement as a transaction, and return its `Result`."""
        [fields] = await self._propose(["batch", [_statement(sql, parameters)]], idempotency_key)
        return _result(*fields)

    @_awaited_or_blocking
    async def batch(
        self, statements: Iterable[tuple[str, Parameters] | str], idempotency_key: IdempotencyKey = None
    ) -> list[Result]:
        """Run `(sql, parameters)` pairs as one transaction, and return a `Result` for each."""
        if isinstance(statements, str):
            raise TypeError("batch takes a list of (sql, parameters)")
        listed = [_statement(each) if isinstance(each, str) else _statement(*each) for each in statements]
        return [_result(*each) for each in await self._propose(["batch", listed], idempotency_key)]

    @_awaited_or_blocking
    async def query(self, sql: str, parameters: Parameters = (), stale: bool = False) -> Result:
        """Read linearizably, or from the nearest replica if `stale`. It can change nothing."""
        return await self._query(sql, parameters, stale=stale)

    @_awaited_or_blocking
    async def migrate(self, scripts: Sequence[str], *, accept_edits: bool = False) -> int:
        """Run the scripts beyond `PRAGMA user_version`, each as one transaction, and return the new version.

        Any number of clients may call this at once, and each script runs once. It raises `Abort` if a script
        that has run is no longer at its place in the list. Pass `accept_edits` if that is only an edit.
        """
        is_list = isinstance(scripts, Sequence) and not isinstance(scripts, str)
        if not (is_list and all(isinstance(each, str) for each in scripts)):
            raise TypeError("migrate takes a list of scripts, each a str")
        digests = [*map(script_digest, scripts)]
        # After each script too, because another client may have run its own in that place.
        while (version := await self._checked_version(digests, accept_edits=accept_edits)) < len(scripts):
            try:
                await self._migrate(version + 1, scripts[version])
            except Abort as error:
                error.add_note(f"in migration {version + 1} of the tenant {self.name!r}")
                raise
        return version

    @_awaited_or_blocking
    async def dump(self, path: str | os.PathLike[str]) -> None:
        """Write it as of one moment to an ordinary SQLite file, which replaces `path` once it is complete."""
        target = await self._in_thread(Path(path).absolute)
        await self._in_thread(transfer.check_target, target)
        await self._greet()
        async with self._scratch(target.parent) as scratch:
            snapshot = scratch / "snapshot"
            for attempts_left in reversed(range(ATTEMPTS_MAX)):
                try:
                    await self._download(snapshot)
                    break
                except (HostUnreachable, OutcomeUnknown, SnapshotUnavailable):  # another replica takes over
                    if not attempts_left:
                        raise
            await self._in_thread(transfer.write_dump, snapshot, target)

    @_awaited_or_blocking
    async def load(self, path: str | os.PathLike[str]) -> None:
        """Replace all of it at one moment. Until then, and after an error, the old database serves.

        `path` is a SQLite file, or the directory of a `multiraft backup`. From that, a tenant that was
        dropped is created again.
        """
        source = await self._in_thread(Path(path).absolute)
        async with self._scratch(None) as scratch:
            copy = await self._in_thread(transfer.prepare_load, source, self._key, scratch)
            if await self._in_thread(source.is_dir):
                await self._create()
            with copy.open("rb") as file:
                await self._upload(file, "load")

    # --- what those are made of -------------------------------------------------------------------

    async def _ask(self, call: Callable[..., Any], *args: object, **options: object) -> Any:
        try:
            answer = call(*args, **options)
            return answer if self._blocks else await answer
        except NoSuchRange:
            raise NoSuchRange(f"there is no tenant {self.name!r}: see Tenant.create") from None

    async def _in_thread(self, function: Callable[..., R], *args: object) -> R:
        if self._blocks:
            return function(*args)
        try:
            trio.lowlevel.current_task()
        except RuntimeError:
            in_thread: Callable[..., Coroutine[Any, Any, R]] = asyncio.to_thread
        else:
            in_thread = run_in_thread
        return await in_thread(function, *args)

    @asynccontextmanager
    async def _scratch(self, parent: Path | None) -> AsyncIterator[Path]:
        folder = tempfile.mkdtemp(prefix=".multiraft-", dir=parent)
        try:
            yield Path(folder)
        finally:
            shutil.rmtree(folder, ignore_errors=True)  # not in a thread, which a cancelled task cannot await

    async def _create(self) -> None:
        await self._ask(self._cluster.create_range, self._key, self._key + b"\0")

    async def _greet(self) -> None:
        if self._cluster in _greeted:
            return
        try:
            answer = await self._ask(self._cluster.query, self._key, HELLO)
        except Exception as error:
            if isinstance(error, (MultiraftError, TimeoutError)) and type(error) not in (
                MultiraftError,
                Abort,
            ):
                raise  # not from the machine
            answer = error
        if answer != HELLO:
            raise ConfigError("cluster", f"its hosts must run {HELLO}, but they answer with {answer!r:.200}")
        _greeted.add(self._cluster)

    async def _query(self, sql: str, parameters: Parameters = (), *, stale: bool = False) -> Result:
        request = _statement(sql, parameters)
        if not stale:  # which must work without a quorum
            await self._greet()
        columns, rows, *_ = await self._ask(self._cluster.query, self._key, request, stale=stale)
        return _result(columns, rows, -1, None)

    async def _propose(self, request: list[Any], idempotency_key: IdempotencyKey) -> Any:
        await self._greet()
        data = cbor2.dumps(request)
        return await self._ask(self._cluster.propose, self._key, data, idempotency_key=idempotency_key)

    async def _propose_once(self, *request: object) -> Any:
        """With a key of its own, so that it survives a failover."""
        return await self._propose([*request], os.urandom(16))

    async def _download(self, snapshot: Path) -> None:
        export = await self._ask(self._cluster._open_export, self._key)
        with await self._in_thread(snapshot.open, "wb") as file:
            while (offset := file.tell()) < export["bytes"]:
                part = await self._ask(self._cluster._read_export, export["address"], export["name"], offset)
                await self._in_thread(file.write, part)

    async def _version(self) -> int:
        [(version,)] = (await self._query("PRAGMA user_version")).rows
        if version < 0:
            raise Abort(f"PRAGMA user_version is {version}: set it to the number of scripts that have run")
        return int(version)

    async def _checked_version(self, digests: list[str], *, accept_edits: bool) -> int:
        """Compare the scripts that have run with these, and have the tenant note those that it lacks."""
        await self._greet()
        try:
            version, known = await self._ask(self._cluster.query, self._key, SCRIPTS)
        except Abort:  # a host of 0.7; any other cause recurs
            return await self._version()
        if version < 0:
            return await self._version()
        others = [number for number, each in enumerate(digests[:version], 1) if known.get(number) != each]
        if not accept_edits and (changed := [number for number in others if number in known]):
            raise Abort(
                f"script {changed[0]} is not the one that the tenant {self.name!r} has run. Only append to "
                "the list. If it was only edited, pass accept_edits=True"
            )
        if others:
            await self._propose_once("migrate", 0, " ".join(digests[:version]))
        return int(version)

    async def _migrate(self, version: int, script: str) -> Any:
        if len(data := script.encode()) < PART_BYTES:
            with suppress(ProposalTooLarge):
                return await self._propose_once("migrate", version, script)
        for _ in range(ATTEMPTS_MAX):
            try:
                return await self._upload(BytesIO(data), "migrate", version)
            except Abort as error:  # another client may have run this script, and so removed its parts
                if error.value != INTERRUPTED:
                    raise
            if (current := await self._version()) >= version:
                return current
        raise Abort(INTERRUPTED)

    async def _upload(self, file: BufferedReader | BytesIO, *request: object) -> Any:
        """Send the file in parts, and then the request that uses it. The next upload removes what is left."""
        upload_id = (await self._in_thread(file_digest, file, "sha256")).digest()
        offset, part_bytes = file.seek(0), PART_BYTES
        while part := await self._in_thread(file.read, part_bytes):
            try:
                await self._propose_once("part", upload_id, offset, part)
                offset += len(part)
            except ProposalTooLarge:
                if (part_bytes := part_bytes // 2) < PART_BYTES_MIN:
                    raise
                file.seek(offset)
        try:
            return await self._propose_once(*request, [upload_id, offset])
        except Abort:
            with suppress(MultiraftError):
                await self._propose_once("cancel", upload_id)
            raise


def _statement(sql: str, parameters: Parameters = ()) -> list[object]:
    if not isinstance(sql, str):
        raise TypeError(f"a statement is a str, not {type(sql).__name__}")
    if isinstance(parameters, Mapping):
        return [sql, {name: _value(each) for name, each in parameters.items()}]
    if isinstance(parameters, (str, bytes)) or not isinstance(parameters, Sequence):
        raise TypeError(f"parameters are a sequence or a mapping, not {type(parameters).__name__}")
    return [sql, [*map(_value, parameters)]]


def _value(value: object) -> object:
    """As sqlite3 would store it."""
    if isinstance(value, int) and not -(1 << 63) <= value < 1 << 63:
        raise Abort("a parameter is too large for an INTEGER of SQLite")
    if value is None or isinstance(value, (int, float, str, bytes)):
        return value
    if isinstance(value, (bytearray, memoryview)):
        return bytes(value)
    if isinstance(value, date):
        return value.isoformat(" ") if isinstance(value, datetime) else value.isoformat()
    raise TypeError(f"a parameter is None, a number, str, bytes or a date, not {type(value).__name__}")


def _result(columns: Sequence[str], rows: Sequence[Any], rowcount: int, lastrowid: int | None) -> Result:
    return Result([*columns], [*map(tuple, rows)], rowcount, lastrowid)
