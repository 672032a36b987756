"""A durable state machine that divides and unites, with restarts between: nothing is lost or doubled."""

import json
import sqlite3
import tempfile
import weakref
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager

import trio

from multiraft import Entry, Host, HostConfig, Member, StateMachine, open_host

SCHEMA = """
PRAGMA journal_mode = WAL;
PRAGMA synchronous = NORMAL;
CREATE TABLE IF NOT EXISTS words (grp INTEGER, word TEXT, count INTEGER, PRIMARY KEY (grp, word));
CREATE TABLE IF NOT EXISTS parts (grp INTEGER PRIMARY KEY, first TEXT, behind TEXT, applied INTEGER);
"""
WORDS = [f"{letter}{number}" for letter in "abcdefghij" for number in range(3)]


class Store:
    """All groups of a host in one file."""

    def __init__(self, path: str) -> None:
        self.db = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
        weakref.finalize(self, self.db.close)
        self.db.executescript(SCHEMA)

    def __call__(self, group_id: int) -> "Words":
        return Words(self, group_id)

    @contextmanager
    def batch(self) -> Iterator[None]:
        self.db.execute("BEGIN")
        try:
            yield
        except BaseException:
            self.db.execute("ROLLBACK")
            raise
        self.db.execute("COMMIT")


class Words(StateMachine):
    """Counts words from `first` on, up to `behind`. To divide takes one row and one column."""

    blocking = True

    def __init__(self, store: Store, group_id: int) -> None:
        self.store, self.db, self.id = store, store.db, group_id

    def part(self) -> tuple[str, str | None, int]:
        found = self.db.execute(
            "SELECT first, behind, applied FROM parts WHERE grp = ?", [self.id]
        ).fetchone()
        return found or ("", None, 0)

    def keep(self, first: str, behind: str | None, applied: int) -> None:
        self.db.execute("INSERT OR REPLACE INTO parts VALUES (?, ?, ?, ?)", [self.id, first, behind, applied])

    @property
    def applied_index(self) -> int:  # type: ignore[override]  # what the file says
        return self.part()[2]

    def apply(self, entries: Sequence[Entry]) -> list[object]:
        first, behind, applied = self.part()
        results: list[object] = []
        for entry in entries:
            assert entry.index > applied, "nothing is applied twice"
            word = entry.data.decode()
            mine = first <= word and (behind is None or word < behind)
            if mine:
                self.db.execute(
                    "INSERT INTO words VALUES (?, ?, 1) ON CONFLICT DO UPDATE SET count = count + 1",
                    [self.id, word],
                )
            results.append(self.counts()[word] if mine else None)
        self.keep(first, behind, entries[-1].index)
        return results

    def counts(self) -> dict[str, int]:
        return dict(self.db.execute("SELECT word, count FROM words WHERE grp = ?", [self.id]))

    def query(self, _: object) -> object:
        return self.counts()

    def sync(self) -> None:
        self.db.execute("PRAGMA wal_checkpoint(FULL)")

    def snapshot(self) -> list[bytes]:
        return [json.dumps([self.part(), self.counts()]).encode()]

    def restore(self, chunks: Iterable[bytes]) -> None:
        part, counts = json.loads(b"".join(chunks))
        with self.store.batch():
            self.delete()
            self.keep(*part)
            self.db.executemany(f"INSERT INTO words VALUES ({self.id}, ?, ?)", counts.items())

    def discard(self) -> None:
        with self.store.batch():
            self.delete()

    def delete(self) -> None:
        self.db.execute("DELETE FROM words WHERE grp = ?", [self.id])
        self.db.execute("DELETE FROM parts WHERE grp = ?", [self.id])

    def check_split(self, request: bytes) -> None:
        """Any word will do."""

    def split(self, entry: Entry, right: StateMachine | None) -> None:
        first, behind, _ = self.part()
        at = entry.data.decode()
        if isinstance(right, Words):
            self.db.execute("UPDATE words SET grp = ? WHERE grp = ? AND word >= ?", [right.id, self.id, at])
            right.keep(at, behind, 2)
        else:
            self.db.execute("DELETE FROM words WHERE grp = ? AND word >= ?", [self.id, at])
        self.keep(first, at, entry.index)

    def check_merge(self, right: StateMachine) -> None:
        assert isinstance(right, Words)
        if right.part()[0] != self.part()[1]:
            raise ValueError("only neighbours are united")

    def merge(self, entry: Entry, right: StateMachine) -> None:
        assert isinstance(right, Words)
        self.db.execute("UPDATE words SET grp = ? WHERE grp = ?", [self.id, right.id])
        self.keep(self.part()[0], right.part()[1], entry.index)


class Program:
    """Three hosts that are opened again and again, and how often each word was counted."""

    def __init__(self, folder: str) -> None:
        self.folder = folder
        self.addresses = dict.fromkeys("abc", "127.0.0.1:0")
        self.counted = dict.fromkeys(WORDS, 0)

    @asynccontextmanager
    async def hosts(self) -> AsyncIterator[list[Host]]:
        async with AsyncExitStack() as stack:
            found = []
            for name, listen in self.addresses.items():
                config = HostConfig(
                    data_dir=f"{self.folder}/{name}", listen=listen, snapshot_interval_entries=15
                )
                store = Store(f"{self.folder}/{name}.sqlite3")
                found.append(await stack.enter_async_context(open_host(config, machines=store)))
                self.addresses[name] = found[-1].address
            yield found

    async def count(self, hosts: list[Host]) -> None:
        """Each word once, through one host after the other: exactly one group has it."""
        for place, word in enumerate(WORDS):
            groups = [*hosts[place % 3].groups.values()]
            results = [await group.propose(word.encode()) for group in groups]
            self.counted[word] += 1
            assert [result for result in results if result is not None] == [self.counted[word]]


async def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        program = Program(folder)
        async with program.hosts() as hosts:
            members = [Member(number, host.address) for number, host in enumerate(hosts, 1)]
            groups = [await host.create_group(1, members) for host in hosts]
            await program.count(hosts)
            right = await groups[0].split(b"f")
            for host in hosts:
                await host.wait_group(right.id)
            await program.count(hosts)

        async with program.hosts() as hosts:
            await program.count(hosts)
            await hosts[1].group(1).split(b"c", group_id=5)
            for host in hosts:
                await host.wait_group(5)

        async with program.hosts() as hosts:
            await program.count(hosts)
            await hosts[2].group(1).merge(5)
            await hosts[0].group(1).merge(right.id)  # it may not have heard yet that these are neighbours
            with trio.fail_after(90):  # `merge` does not wait for the other hosts to apply it
                while any(list(host.groups) != [1] for host in hosts):
                    await trio.sleep(0.01)
            await program.count(hosts)

        async with program.hosts() as hosts:
            for host in hosts:
                assert list(host.groups) == [1]
                assert await host.group(1).query(None) == program.counted


trio.run(main)
print("ok")
