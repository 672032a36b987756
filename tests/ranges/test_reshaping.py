"""A replica that is restarted, restored, split and merged at any point answers like one left alone.

Draw a new entry in `random_log.py`, and show new state in `replay.py`.
"""

from contextlib import closing
from itertools import combinations, compress, count, product, starmap
from random import Random
from threading import Event

import cbor2
import pytest

from multiraft.errors import LaterVersion, SnapshotInvalid
from multiraft.ranges.model import commands as c
from multiraft.ranges.model.tokens import Token
from multiraft.ranges.state import stream
from multiraft.ranges.state.parts import Parts
from multiraft.ranges.state.rows import Space
from multiraft.ranges.state.shares import deleted_share, read_deleted
from multiraft.types import Entry, KeyRange
from tests.ranges.random_log import RandomLog
from tests.ranges.replay import KEYS, SPAN, facts, open_machines, records

pytestmark = pytest.mark.slow
LATER = stream.MAGIC_EFFECTS[:-1] + b"\xff"


class Disturbed:
    """The ranges of `SPAN` on one host. An entry gets the index that gives it the wanted mark."""

    def __init__(self, folder, random):
        self.folder, self.random, self.numbers = folder, random, count(1)
        self.path = folder / "first"
        self.machines = open_machines(self.path)
        self.ranges = [self.machine(next(self.numbers), SPAN)]
        self.mark = 0

    def close(self):
        self.machines.close()

    def machine(self, group, span):
        machine = self.machines(group)
        machine.key_range = span
        return machine

    def owner(self, key):
        return next(each for each in self.ranges if key in each.span)

    def apply(self, machine, command, format_=c.FORMAT):
        data = c.encode(command, format_)
        return machine.apply([Entry(machine.seen + self.mark - machine.mark, 1, data)])[0]

    def state(self):
        self.machines.state.cleaner._add((cleaned := Event()).set)
        assert cleaned.wait(60)
        for machine in self.ranges:
            pinned = machine.keys.pinned()
            assert [*map(pinned.is_locked, KEYS)] == [*map(machine.keys.is_locked, KEYS)]
            assert not any(records(machine, key) for key in KEYS if key not in machine.span)
            assert not machine.keys.counted or machine.keys.count == len([*machine.keys.heads(b"", None)])
        found, host = {key: facts(self.owner(key), key) for key in KEYS}, self.machines
        watched = {"lock": host.unresolved, "retained": host.retaining}
        watched |= dict.fromkeys(["token", "expires"], host.expiring)
        for key in KEYS:
            for kind in watched.keys() & {kind for kind, *_ in found[key]["records"]}:
                assert self.owner(key) in watched[kind].values(), f"the housekeeping misses a {kind}"
        return found

    def marks(self):
        return [mark for owner in map(self.owner, KEYS) for mark in (owner.mark, owner.keys.deleted)]

    def disturb(self):
        change = self.random.choice(
            [*[self.split] * 6, *[self.restore] * 3, self.merge, self.restart, self.move]
        )
        before, marks = self.state(), self.marks()
        change(self.random.choice(KEYS[1:]))
        assert self.state() == before, change.__name__
        assert all(old <= new for old, new in zip(marks, self.marks(), strict=True)), change.__name__

    def restart(self, _):
        for machine in self.ranges:
            machine.sync()
        self.close()
        self.machines, indexes = open_machines(self.path), [each.seen for each in self.ranges]
        self.ranges = [self.machine(each.group, each.span) for each in self.ranges]
        assert [each.applied_index for each in self.ranges] == indexes

    def restore(self, key):
        """Over a state that differs. The snapshot is read only after that has changed."""
        machine = self.owner(key)
        chunks, index, id_ = machine.snapshot(), machine.seen, b"\xff"
        once = c.body_of([], (), Token(key, id_, id_, 0, 1))
        stray = [
            c.Retain(key, None, id_, id_, 1),
            c.Write(key, machine.keys.time + 1, id_, [], [(key, b"stray"), (key, None), once]),
            c.Prepare(key, 0, id_, key, "", id_, c.body_of([]), [key]),
        ]
        machine.apply([Entry(at, 1, c.encode(each)) for at, each in enumerate(stray, index + 1)])
        machine.restore([*chunks])
        assert machine.applied_index == index

    def move(self, _):
        snapshots = [[*each.snapshot()] for each in self.ranges]
        self.close()
        self.path = self.folder / str(next(self.numbers))
        self.machines = open_machines(self.path)
        self.ranges = [self.machine(each.group, each.span) for each in self.ranges]
        for machine, chunks in zip(self.ranges, snapshots, strict=True):
            machine.restore(chunks)

    def split(self, key):
        left = self.owner(key)
        if left.span.start == key:
            return
        right = self.machine(next(self.numbers), KeyRange(key, left.span.end))
        self.ranges.append(right)
        self.mark += 1
        if self.random.random() < 0.3:  # this replica drops the right half, which comes from another one
            other = self.machine(next(self.numbers), left.span)
            other.restore([*left.snapshot()])
            self._split(left, None, key)
            self._split(other, right, key)
            other.discard_unsynced()
        else:
            self._split(left, right, key)

    def _split(self, left, right, key):
        left.key_range = KeyRange(left.span.start, key)
        with self.machines.batch():
            left.split(Entry(left.seen + 1, 1, b""), right)

    def merge(self, key):
        right = self.owner(key)
        for left in [each for each in self.ranges if each.span.end == right.span.start]:
            left.check_merge(right)
            left.key_range, mark = KeyRange(left.span.start, right.span.end), max(left.mark, right.mark)
            with self.machines.batch():
                left.merge(Entry(left.seen + 1, 1, b""), right)
            assert left.mark >= mark
            right.discard_unsynced()
            self.ranges.remove(right)
            self.mark += 1

    def join(self, keys):
        while keys and self.owner(min(keys)) is not self.owner(max(keys)):
            self.merge(max(keys))


def check_same(found, expected):
    """A split seals segments, so history is trimmed at other points. Each range numbers its own changes."""
    complete = max(found.pop("trimmed"), expected.pop("trimmed")) >> 32
    for each in (found, expected):
        each["changes"] = [(at >> 32, change) for at, change in each["changes"] if at >> 32 > complete]
    assert found == expected


def range_wide(machine):
    pending = machine.keys.pending
    return machine.keys.time, pending and (pending.horizon, pending.uuid_horizon)


@pytest.mark.parametrize("seed", range(12))
def test_a_disturbed_replica_answers_like_one_that_was_left_alone(tmp_path, seed):
    random = Random(seed)
    with closing(open_machines(tmp_path / "alone")) as machines, closing(Disturbed(tmp_path, random)) as host:
        log = RandomLog(seed, alone := machines(1))
        for _ in range(150):
            while random.random() < 0.35:
                host.disturb()
            command, before = log.draw(), range_wide(alone)
            host.join(log.used)
            host.mark += 1
            (expected,) = alone.apply([Entry(host.mark, 1, c.encode(command))])
            if isinstance(command, (c.Resolve, c.Trim)):
                for each in host.ranges:
                    host.apply(each, command._replace(key=each.span.start))
            else:
                assert cbor2.dumps(host.apply(host.owner(command.key), command)) == cbor2.dumps(expected), (
                    command
                )
            if range_wide(alone) != before:  # only one range knows, and merges must keep that
                host.join(KEYS)
            for key in KEYS:
                check_same(facts(host.owner(key), key), facts(alone, key))


def test_a_damaged_snapshot_changes_nothing(tmp_path):
    with closing(open_machines(tmp_path)) as machines:
        log = RandomLog(1, machine := machines(1))
        for index in range(1, 100):
            machine.apply([Entry(index, 1, c.encode(log.draw()))])
        before, chunks = [facts(machine, key) for key in KEYS], [*machine.snapshot()]
        head, first, second, *rest = chunks
        damaged = [[*chunks[:at], *chunks[at + 1 :]] for at in range(len(chunks))]
        damaged += [[head, second, first, *rest], [head.replace(stream.MAGIC_RECEIPTS, LATER), *chunks[1:]]]
        for flat in ([b"k"], [b"k", 1], [b"k", b""] * 2):
            damaged.append([head, stream.encode_block(flat), stream.stream_end(len(flat) // 2)])
        for each in damaged:
            with pytest.raises(LaterVersion if each[0].startswith(LATER) else SnapshotInvalid):
                machine.restore(each)
            assert [facts(machines(1), key) for key in KEYS] == before


def three_ranges(host):
    """Each key has an item and an idempotency row that are about to expire."""
    for key in KEYS:
        calls = [(".put", key, key), ("set", key, "expires_ms", 5)]
        host.mark += 1
        host.apply(
            host.owner(key), c.Write(key, 1, key, [], [c.body_of(calls, (), Token(key, key, key, 1, 5))])
        )
    host.split(KEYS[2])
    host.split(KEYS[4])


@pytest.mark.parametrize("restored", [*product([False, True], repeat=3)])
@pytest.mark.parametrize("order", [(2, 4), (4, 2)])
def test_ranges_merge_in_any_order_wherever_their_rows_are(tmp_path, restored, order):
    with closing(Disturbed(tmp_path, Random(0))) as host:
        three_ranges(host)
        before = host.state()
        for key in compress(KEYS[::2], restored):
            host.restore(key)
        for at in order:
            host.merge(KEYS[at])
            assert host.state() == before


def test_an_entry_that_a_split_has_overtaken_leaves_the_other_ranges_alone(tmp_path):
    with closing(Disturbed(tmp_path, Random(0))) as host:
        three_ranges(host)
        before, own = host.state(), KEYS[2]
        for command in (
            c.Expire(own, 9, KEYS, [(key, key) for key in KEYS]),
            c.Sweep(own, 9, KEYS),
            c.Rewind(own, 1),
            c.Retain(own, None, b"\xf0", b"epoch", 1),
            c.Prepare(own, 0, b"\xf1", own, "", b"", c.body_of([]), KEYS),
            c.Write(own, 0, b"\xf2", KEYS, [*((key, b"") for key in KEYS), c.Clear(own)]),
        ):
            host.mark += 1
            host.apply(host.owner(own), command)
            assert [key for key, now in host.state().items() if now != before[key]] == KEYS[2:4], command


def test_records_in_rows_decode_to_what_was_encoded():
    for fields in product([0, 1, 1 << 62], [0, 1], [False, True], [0, 1, 2], [None, 0, 1]):
        assert stream.Standing.decode(stream.Standing(*fields).encode()) == stream.Standing(*fields)
    for span in starmap(KeyRange, combinations([*KEYS, None], 2)):
        assert read_deleted(*deleted_share(Space.of(1), span))[1] == span
        parts = Parts((Space.of(1), Space.of(2)), (span.start + b"\0",), shared=True, own=span)
        assert Parts.decode(parts.encode()) == parts
