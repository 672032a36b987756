"""The migration keeps all state of the first release.

The state before is decoded here, from that release's layouts. The state after is decoded as a host does.
Neither uses `multiraft.engine.host.upgrade`.
"""

import json
import random
import sqlite3
import threading
from contextlib import closing
from queue import SimpleQueue
from zlib import crc32

import attrs
import cbor2
import pytest
from rocksdict import Options, Rdict

from multiraft import Member, Role
from multiraft.engine.groups.forced import Forced
from multiraft.engine.groups.members import Change, Membership, Step, Verb
from multiraft.engine.groups.meta import GroupMeta
from multiraft.engine.host.tombstones import Tombstones
from multiraft.messages import ConfChange, ConfState, EntryKind, HardState, Run, Snapshot
from multiraft.storage.files import OsFiles
from multiraft.storage.snapshots import SnapshotFiles
from multiraft.storage.store import open_store, repair_store
from tests.formats.test_migration import damage, migrate
from tests.formats.test_releases import FIRST, extract, read_logs

FILES = OsFiles()


def pairs(flat):
    return [*zip(flat[::2], flat[1::2], strict=True)]


def stream_rows(data):
    """Blocks of keys and values, each after its length; then a zero length and the number of rows."""
    rows = []
    while length := int.from_bytes(data[:4]):
        rows += pairs(cbor2.loads(data[4 : 4 + length]))
        data = data[4 + length :]
    assert int.from_bytes(data) == len(rows)
    assert rows == sorted(rows)
    return dict(rows)


class Before:
    def meta(self, data):
        member, generation, limits, removed, *more = cbor2.loads(data)
        return GroupMeta(member, generation, limits, removed, *map(dict, more))

    def members(self, data):
        version, rows = cbor2.loads(data)
        return version, {id_: Member(id_, address, Role(role)) for id_, address, role in rows}

    def change(self, proposed):
        fields = cbor2.loads(proposed.context)
        if fields[0] == "forced":
            return Forced(*fields[1:])
        expected, rows = fields
        return Change(tuple(Step(Verb(v), id_, at, Role(role)) for v, id_, at, role in rows), expected)

    def command(self, data):
        kind, first, *rest = cbor2.loads(data)  # put, delete, several writes, or the claim
        return first if kind == 3 else pairs([[first, *rest], [first, None], first][kind])

    def stream(self, data):
        assert data[:16] == b"multiraft kv 1\r\n"
        return int.from_bytes(data[16:24]), stream_rows(data[24:])

    def store(self, folder):
        with closing(sqlite3.connect(f"file:{folder}/kv.sqlite3?mode=ro", uri=True)) as db:
            return {
                group: (applied, dict(db.execute("SELECT key, value FROM kv WHERE grp = ?", [group])))
                for group, applied in db.execute("SELECT grp, idx FROM applied")
            }

    def departed(self, folder):
        groups = json.loads((folder / "departed.json").read_text())
        return {(int(group), member) for group, members in groups.items() for member in members}

    def identity(self, fields):
        return fields | {"format": 1, "promise_us": 0}


class After:
    meta, identity = staticmethod(GroupMeta.decode), dict

    def change(self, proposed):
        return Forced.of(proposed) or Change.of(proposed)

    def members(self, data):
        found = Membership.decode(data)
        return found.version, found.members

    def command(self, data):
        format_, key, body = cbor2.loads(data)
        assert (format_, body[0]) == (1, 64 if key else 3)
        return pairs([key, *cbor2.loads(body[1:])]) if key else body[1:]

    def stream(self, data):
        assert data[:16] == b"multiraft kv 2\r\n"
        return self._range(data[16:33], stream_rows(data[33:]))

    def store(self, folder):
        spaces, found = {}, {}
        with closing(Rdict(str(folder / "kv"), Options(raw_mode=True))) as database:
            for row, value in database.items():
                spaces.setdefault(row[:8], {})[row[8:]] = value
        own = spaces.pop(bytes(8))
        for group in (row[1:] for row in own if row[:1] == b"a"):
            assert own[b"p" + group] <= own[b"s"], "a new group would get the same space"
            found[int.from_bytes(group)] = self._range(own[b"a" + group], spaces.pop(own[b"p" + group]))
        assert (own[b"f"], spaces) == (b"multiraft kv 2", {})
        return found

    def _range(self, applied, rows):
        """Each key is a string of version 1 with a scan row. The empty key holds the claim."""
        items = {row[1:]: rows.pop(row) for row in [*rows] if row[:1] == b"k"}
        assert rows == {b"h" + crc32(key).to_bytes(4) + key: b"" for key in items if key}
        assert all(int.from_bytes(value[:9]) == 1 for key, value in items.items() if key)
        assert applied[8:] == bytes(9)
        return int.from_bytes(applied[:8]), {key: value[9:] if key else value for key, value in items.items()}

    def departed(self, folder):
        found = Tombstones(FILES, str(folder))
        return {(group, id_) for group in found.groups() for id_ in range(100) if (group, id_) in found}


def state(folder, read, is_store):
    def point(snapshot):
        return attrs.evolve(snapshot, data=snapshot.data and read.members(snapshot.data))

    def entry(run, data):
        if data and run.kind is not EntryKind.NORMAL:
            proposed = ConfChange.decode(data)
            return attrs.evolve(proposed, context=read.change(proposed))
        return read.command(data) if data and is_store else data

    found = {
        "identity": read.identity(json.loads((folder / "host.json").read_text())),
        "departed": read.departed(folder),
        "store": is_store and read.store(folder),
    }
    for group, (log, runs) in read_logs(FILES, str(folder)).items():
        found[group, "meta"] = log.meta and read.meta(log.meta), log.damage
        found[group, "raft"] = log.hard_state, log.base, log.last_index(), point(log.snapshot_point)
        for run in runs:
            for n, data in enumerate(run.payloads):
                found[group, run.first + n] = (
                    run.term,
                    run.kind,
                    run.origin,
                    run.sequence + n,
                    entry(run, data),
                )
    snapshots = SnapshotFiles(FILES, str(folder))
    for group in snapshots.groups():
        for n, file in enumerate(snapshots.files(group)):
            data = b"".join(snapshots.read(file))
            found[group, "snapshot", n] = file.group, file.generation, file.received, point(file.snapshot)
            found[group, "snapshot data", n] = read.stream(data) if is_store else data
    return found


def add_rare_state(folder, is_store):
    """Add what the recording lacks, with a different value in each field.

    That is a removed member in a joint configuration, uncommitted entries of several terms, a snapshot and a
    log that take several blocks, and a group without entries whose metadata has the short layout.
    """
    members = cbor2.dumps([6, [[id_, f"host:{id_}", role.value] for id_, role in enumerate(Role, 1)]])
    start = Snapshot(20, 3, ConfState((1, 2), (3,), (1, 4), (4,), True), members)
    point = attrs.evolve(start, index=22, term=5)
    commands = [[0, b"k", b""], [1, b"k"], [2, [b"k" * 4096, None, b"a", bytes(1 << 20)]], [3, b"claim"]]
    runs = [
        Run.of([cbor2.dumps(each)] * (1 + n // 2), first=first, term=4 + n, origin=2, sequence=50 + first)
        for n, (first, each) in enumerate(zip((21, 22, 23, 25), commands, strict=True))
    ]
    change = Change((Step(Verb.ADD, 8, "host:8", Role.VOTER), Step(Verb.ADD, 9, "host:9", Role.VOTER)), 6)
    context = cbor2.dumps([6, [[int(Verb.ADD), id_, f"host:{id_}", "voter"] for id_ in (8, 9)]])
    for index, each in (27, ConfChange()), (28, attrs.evolve(change.conf_change(), context=context)):
        runs.append(Run.of([each.encode()], EntryKind.CONF_CHANGE_V2, first=index, term=8))
    meta = [1, 77, {"snapshot_interval_entries": 11}, True, [[76, 12], [75, 13]], {2: 14, 4: 15}]
    delivered, written = SimpleQueue(), threading.Event()
    options = {"random": random.randrange, "on_failure": pytest.fail, "deliver": delivered.put}
    with closing(open_store(FILES, str(folder), segment_bytes=1 << 16, **options)) as store:
        for method, *arguments in [
            ("create", 50, cbor2.dumps(meta), HardState(9, 4, 23), start),
            ("append", 50, runs),
            ("compact", 50, point, 21),
            ("create", 51, cbor2.dumps(meta[:4]), HardState(10, 2, 20), start),
        ]:
            getattr(batch := store.batch(), method)(*arguments)
            store.submit(batch, written.set)
            while not written.is_set():
                delivered.get(timeout=60)()
            written.clear()
    blocks = [cbor2.dumps([key, key * 200_000]) for key in (b"a", b"b", b"c")]
    magic = b"multiraft kv 1\r\n" if is_store else b"application"
    chunks = [magic + (22).to_bytes(8), *(len(each).to_bytes(4) + each for each in blocks)]
    SnapshotFiles(FILES, str(folder)).write(50, 77, point, [*chunks, len(blocks).to_bytes(12)])
    (folder / "departed.json").write_text(json.dumps({4: [70], 52: [5, 6]}))
    identity = json.loads((folder / "host.json").read_text())
    (folder / "host.json").write_text(json.dumps(identity | {"epoch": 16}))


@pytest.mark.parametrize(
    ("name", "repaired"), [("library", False), ("library", True), ("store/0", False), ("store/2", False)]
)
def test_the_state_after_the_migration_equals_the_state_before(tmp_path, name, repaired):
    extract(FIRST, tmp_path)
    folder, is_store = tmp_path / name, name != "library"
    if repaired:
        damage(min(folder.glob("wal/*.wal")), 10_000)
        assert repair_store(FILES, str(folder), random.randrange).damaged
    add_rare_state(folder, is_store)
    before = state(folder, Before(), is_store)
    assert before[50, "raft"][:3] == (HardState(9, 4, 23), (21, 4), 28)
    assert {(1, "snapshot", 0), (2, "raft"), (50, 28)} <= before.keys()
    migrate(FILES, folder)
    after = state(folder, After(), is_store)
    assert [key for key in before | after if before.get(key) != after.get(key)] == []
