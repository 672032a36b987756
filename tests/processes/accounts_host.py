"""A host process whose machines are durable in each of the obvious ways, written from the manual alone.

`python -m tests.processes.accounts_host`, driven by library.py. The `cluster_id` of its configuration says
which way. After each `sync` what the machines keep is copied: that is the least that a power cut
may leave of it, and `lose_power` makes it all that is left.
"""

from __future__ import annotations

import importlib.util
import json
import os
import shutil
import sqlite3
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

from multiraft import Entry, Host, HostConfig, StateMachine
from multiraft.interfaces import MachineFactory
from tests.processes.journal_host import create, leaders, main

EXAMPLE = Path(__file__).parent.parent.parent / "docs" / "examples" / "durable.py"


def state_folder(data_dir: str | Path) -> Path:
    return Path(data_dir) / "state"


def synced_folder(data_dir: str | Path) -> Path:
    return Path(data_dir) / "synced"


def lose_power(data_dir: Path) -> None:
    """What was not synced is gone. The log syncs whatever it promises, and is left as it is."""
    shutil.rmtree(state_folder(data_dir))
    synced = synced_folder(data_dir)
    if not synced.exists() and synced.with_name("synced.old").exists():
        synced = synced.with_name("synced.new")
    if synced.exists():
        shutil.copytree(synced, state_folder(data_dir))


class Example:
    """The machines of docs/examples/durable.py, all in one file."""

    def __init__(self, folder: Path, *, blocking: bool) -> None:
        specification = importlib.util.spec_from_file_location("durable", EXAMPLE)
        assert specification is not None
        assert specification.loader is not None
        example = importlib.util.module_from_spec(specification)
        specification.loader.exec_module(example)

        class Accounts(example.Accounts):  # type: ignore[misc, name-defined]  # a module that is loaded just now
            def query(self, request: object) -> object:
                if request is not None:
                    return super().query(request)
                found = self.db.execute("SELECT name, balance FROM accounts WHERE grp = ?", [self.group])
                return dict(found.fetchall())

            def sync(self) -> None:
                super().sync()
                copy_synced(folder)

        Accounts.blocking = blocking
        self._store = example.Store(folder / "accounts.sqlite3")
        self._make = Accounts
        self.batch = self._store.batch

    def __call__(self, group: int) -> StateMachine:
        made: StateMachine = self._make(self._store, group)
        return made


PAY = "INSERT INTO accounts VALUES (?, ?) ON CONFLICT DO UPDATE SET balance = balance + excluded.balance"


class Table(StateMachine):
    """A file of SQLite for each group, and Python's own transactions, synced one by one."""

    blocking = True

    def __init__(self, folder: Path, group: int) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.folder, self.path = folder, folder / f"{group}.db"
        self.db = sqlite3.connect(self.path, check_same_thread=False)
        with self.db:
            self.db.execute("CREATE TABLE IF NOT EXISTS accounts (name TEXT PRIMARY KEY, balance INTEGER)")
            self.db.execute("CREATE TABLE IF NOT EXISTS applied (idx INTEGER)")

    @property
    def applied_index(self) -> int:  # type: ignore[override]  # what the file says
        return int(self.db.execute("SELECT coalesce(max(idx), 0) FROM applied").fetchone()[0])

    def apply(self, entries: Sequence[Entry]) -> list[object]:
        with self.db:
            for entry in entries:
                self.db.execute(PAY, json.loads(entry.data))
            self.db.execute("DELETE FROM applied")
            self.db.execute("INSERT INTO applied VALUES (?)", [entries[-1].index])
        return [None] * len(entries)

    def query(self, request: object) -> object:  # noqa: ARG002 - there is one question only
        return dict(self.db.execute("SELECT * FROM accounts").fetchall())

    def sync(self) -> None:
        copy_synced(self.folder)  # each commit was synced

    def snapshot(self) -> list[bytes]:
        return [json.dumps([self.applied_index, self.query(None)]).encode()]

    def restore(self, chunks: Iterable[bytes]) -> None:
        check_synced(self, chunks)


class Checkpoint(StateMachine):
    """A dictionary in memory; `sync` writes all of it to a plain file, and syncs that."""

    def __init__(self, folder: Path, group: int) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.folder, self.path = folder, folder / f"{group}.json"
        self.balances: dict[str, int] = {}
        if self.path.exists():
            self.applied_index, self.balances = json.loads(self.path.read_text())

    def apply(self, entries: Sequence[Entry]) -> list[object]:
        for entry in entries:
            name, amount = json.loads(entry.data)
            self.balances[name] = self.balances.get(name, 0) + amount
        self.applied_index = entries[-1].index
        return [None for _ in entries]

    def query(self, request: object) -> object:  # noqa: ARG002 - there is one question only
        return self.balances

    def sync(self) -> None:
        beside = self.path.with_suffix(".new")
        with beside.open("w") as file:
            json.dump([self.applied_index, self.balances], file)
            file.flush()
            os.fsync(file.fileno())
        beside.replace(self.path)
        descriptor = os.open(self.folder, os.O_RDONLY)
        os.fsync(descriptor)
        os.close(descriptor)
        copy_synced(self.folder)

    def snapshot(self) -> list[bytes]:
        return [json.dumps([self.applied_index, self.balances]).encode()]

    def restore(self, chunks: Iterable[bytes]) -> None:
        check_synced(self, chunks)


class Lines(Checkpoint):
    """A plain file with a line for each entry, synced when that is asked for."""

    def __init__(self, folder: Path, group: int) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.folder, self.path = folder, folder / f"{group}.lines"
        self.balances = {}
        self.file = self.path.open("a+")
        self.file.seek(0)
        for line in self.file:
            self.applied_index, name, amount = json.loads(line)
            self.balances[name] = self.balances.get(name, 0) + amount

    def apply(self, entries: Sequence[Entry]) -> list[object]:
        self.file.write("".join(f"{json.dumps([e.index, *json.loads(e.data)])}\n" for e in entries))
        self.file.flush()
        return super().apply(entries)

    def sync(self) -> None:
        os.fsync(self.file.fileno())
        copy_synced(self.folder)


def check_synced(machine: StateMachine, chunks: Iterable[bytes]) -> None:
    """The machine has all of the snapshot.

    It is restored nevertheless if the snapshot ends with an entry that it never sees, such as a new leader's.
    """
    found = json.loads(b"".join(chunks))
    assert found == [machine.applied_index, machine.query(None)], "nothing is compacted that was not synced"


def copy_synced(folder: Path) -> None:
    """Keep what is there now. Killed at any moment, it leaves the former copy or the new one, whole."""
    target = synced_folder(folder.parent)
    beside, former = target.with_name("synced.new"), target.with_name("synced.old")
    shutil.rmtree(beside, ignore_errors=True)
    shutil.copytree(folder, beside)
    shutil.rmtree(former, ignore_errors=True)
    if target.exists():
        target.rename(former)
    beside.rename(target)


WAYS: dict[str, Callable[[Path], MachineFactory]] = {
    "example": lambda folder: Example(folder, blocking=True),
    "example-in-the-hosts-thread": lambda folder: Example(folder, blocking=False),
    "a-table-each": lambda folder: lambda group: Table(folder, group),
    "checkpoints": lambda folder: lambda group: Checkpoint(folder, group),
    "lines": lambda folder: lambda group: Lines(folder, group),
}


def machines(config: HostConfig) -> MachineFactory:
    return WAYS[config.cluster_id](state_folder(config.data_dir))


async def answer(host: Host, request: dict[str, Any]) -> object:
    do = request["do"]
    if do == "create":
        return await create(host, request)
    if do == "leaders":
        return leaders(host)
    group = host.group(request["group"])
    if do == "propose":
        return await group.propose(request["data"].encode())
    if do == "first":
        return group.status().first_index
    assert do == "query", do
    return await group.query(None)


if __name__ == "__main__":
    main(machines, answer)
