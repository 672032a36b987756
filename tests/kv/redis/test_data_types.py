"""What a comparison with Redis on small keys cannot show: stored formats, sizes, costs and chance."""

from bisect import bisect_left, insort
from collections import Counter
from random import Random
from zlib import crc32

import pytest

from multiraft.kv.redis.limits import REPLY_BYTES_MAX
from multiraft.kv.types import hashes, lists, reading, sets, sorted_sets
from multiraft.kv.types.sorted_sets import RANK, SCORE, score_bound
from multiraft.ranges import Item, Refused
from tests.kv.redis.in_memory import InMemory


class Rows:
    """One item whose deleted fields stay as tombstones, as in RocksDB. Counts the rows that are read."""

    def __init__(self):
        self.item, self.names, self.values, self.read = Item(b"key"), [], {}, 0

    def __call__(self, function, *args):
        item = self.item
        result = function(item, *args)
        if item._replaced:
            self.names, self.values = [], {}
        for name, value in item._changes.items():
            if name not in self.values:
                insort(self.names, name)
            self.values[name] = value
        item._changes, item._replaced, item._stored = {}, False, self
        return result

    def get(self, name):
        self.read += 1
        return self.values.get(name)

    def scan(self, start, end, reverse):
        names = self.names[bisect_left(self.names, start) : end and bisect_left(self.names, end)]
        for name in reversed(names) if reverse else names:
            if (value := self.get(name)) is not None:
                yield name, value


ONE, HEAD, SLOT, SEGMENT = b"\xbf\xf0" + bytes(6), b"\x80" + bytes(7), b"i" + bytes(5), b"i\0\0\0\0\0\1"


@pytest.mark.parametrize(
    ("command", "tag", "value", "fields"),
    [
        ("SET k a", 0, b"a", []),
        ("HSET k a b", 1, b"", [(b"\xe8\xb7\xbeCa", b"b")]),
        ("RPUSH k a", 2, HEAD, [(HEAD, b"a")]),
        ("SADD k a", 3, b"", [(SLOT, b"a"), (b"ma", SLOT)]),
        (
            "ZADD k 1 a",
            4,
            SEGMENT[1:] + SEGMENT + bytes(16) + b"\x09\x09" + (ONE + b"a") * 2,
            [(SEGMENT + ONE + b"a", b""), (b"m\xe8\xb7\xbeCa", ONE)],
        ),
    ],
)
async def test_stored_format(command, tag, value, fields):
    redis = InMemory()
    await redis(*command.split())
    item = redis.items[b"k"]
    assert (item.tag, item.value, item.fields.scan()) == (tag, value, fields)


@pytest.mark.slow
@pytest.mark.parametrize("front", [True, False])
@pytest.mark.parametrize("kind", ["list", "set", "zset"])
def test_pushes_and_pops_do_not_read_deleted_rows(kind, front):
    rows, random = Rows(), Random(1)
    push, pop = {
        "list": (lambda name: rows(lists.push, not front, True, name), lambda: rows(lists.pop, front, 1)),
        "set": (lambda name: rows(sets.add, name), lambda: rows(sets.pop, 1, random.getrandbits(63))),
        "zset": (
            lambda name: rows(sorted_sets.add, 0, name, random.random()),
            lambda: rows(sorted_sets.pop, front, 1),
        ),
    }[kind]
    for n in range(3000):
        push(b"%d" % n)
    for _ in range(2900):
        pop()
    rows.read = 0
    for n in range(200):
        push(b"again %d" % n)
        assert pop()
    assert rows.read < 200 * 15


@pytest.mark.slow
@pytest.mark.parametrize("prefix", [b"", b"\xff" * 119, b"\xff" * 200], ids=len)
@pytest.mark.parametrize("segments_max", [2, 16])
def test_a_sorted_set_keeps_its_order_across_segments(prefix, segments_max, monkeypatch):
    monkeypatch.setattr("multiraft.kv.types.score_index._DELETED_MAX", 0)
    monkeypatch.setattr("multiraft.kv.types.score_index._SEGMENTS_MAX", segments_max)
    monkeypatch.setattr("multiraft.kv.types.score_index._PAGE", 3)
    rows, random, model = Rows(), Random(2), {}
    for _ in range(600):
        added = [(prefix + b"%d" % random.randrange(60), float(random.randint(-30, 30))) for _ in range(3)]
        rows(sorted_sets.add, 0, *(each for pair in added for each in pair))
        model.update(added)
        ordered = sorted(model.items(), key=lambda pair: pair[::-1])
        low, high = added[0][1], added[1][1]
        assert rows(sorted_sets.get_range, RANK, 0, -1) == ordered
        assert rows(sorted_sets.rank, added[2][0], False) == ordered.index(added[2])
        assert rows(sorted_sets.get_range, SCORE, score_bound(low), score_bound(high), True) == [
            pair for pair in ordered[::-1] if low <= pair[1] < high
        ]
        lowest, count = random.random() < 0.5, random.randrange(5)
        ordered = ordered if lowest else ordered[::-1]
        assert rows(sorted_sets.pop, lowest, count) == ordered[:count]
        model = dict(ordered[count:])


def test_searches_in_a_long_list():
    rows, values = Rows(), [b"%d" % (n % 97) for n in range(1000)]
    rows(lists.push, False, True, *values)
    assert rows(lists.find, b"5", -2, 0, 0) == [*range(878, 0, -97)]
    assert rows(lists.remove, 0, b"5") == 11
    assert rows(lists.get_range, 0, -1) == [value for value in values if value != b"5"]


def test_a_seed_decides_which_members_are_popped():
    """Replicas on any Python version must agree."""
    rows = Rows()
    rows(sets.add, *(b"%d" % n for n in range(100)))
    assert rows(sets.pop, 3, 42) == [b"63", b"2", b"26"]


@pytest.mark.parametrize("module", [sets, hashes, sorted_sets])
def test_random_choices_reach_every_element_and_are_bounded(module):
    rows, random = Rows(), Random(3)
    for name in (b"%d" % n for n in range(300)):
        rows(
            *{
                sets: (sets.add, name),
                hashes: (hashes.set_fields, name, b""),
                sorted_sets: (sorted_sets.add, 0, name, 1.0),
            }[module]
        )
    samples = [rows(module.sample, 20, random.getrandbits(63)) for _ in range(600)]
    assert {len(set(sample)) for sample in samples} == {20}
    counts = Counter(each for sample in samples for each in sample)
    assert len(counts) == 300
    assert max(counts.values()) < 80
    assert len(rows(module.sample, -500, 1)) == 500
    assert isinstance(rows(module.sample, -(2**62), 1), Refused)


@pytest.mark.parametrize("kind", "SHZ")
async def test_a_scan_returns_every_element_that_stays(kind):
    redis, names = InMemory(), [b"%d" % n for n in range(1000)]
    for name in names:
        await redis(
            *{"S": ("SADD", "k", name), "H": ("HSET", "k", name, ""), "Z": ("ZADD", "k", -1, name)}[kind]
        )
    Random(4).shuffle(names)
    cursor, seen = 0, set()
    while cursor != b"0":
        cursor, found = await redis(f"{kind}SCAN", "k", cursor)
        seen.update(found)
        assert await redis("HDEL" if kind == "H" else f"{kind}REM", "k", *names[-30:]) == 30
        del names[-30:]
    assert seen >= set(names)


def test_a_scan_keeps_fields_with_one_checksum_together():
    assert crc32(b"plumless") == crc32(b"buckeroo") < crc32(b"a")
    rows = Rows()
    rows(hashes.set_fields, b"plumless", b"", b"buckeroo", b"", b"a", b"")
    assert rows(hashes.scan_fields, 0, 1) == (crc32(b"a"), [(b"buckeroo", b""), (b"plumless", b"")])


@pytest.mark.parametrize(
    "command",
    [
        "SADD s a",
        "SREM s b",
        "SPOP s 0",
        "ZADD z 1 a",
        "ZADD new XX 1 a",
        "ZPOPMIN z 0",
        "ZREM z b",
        "LPOP l 0",
        "LREM l 0 b",
        "LPUSHX new a",
        "LPOP new",
        "SPOP new",
        "ZPOPMAX new",
        "RENAME s s",
        "SMOVE s s a",
    ],
)
async def test_a_command_that_changes_nothing_does_not_disturb_watchers(command):
    redis = InMemory()
    for each in ("SADD s a", "ZADD z 1 a", "RPUSH l a"):
        await redis(*each.split())
    before = sum(item._writes for item in redis.items.values())
    assert not isinstance(await redis(*command.split()), Refused)
    assert sum(item._writes for item in redis.items.values()) == before


@pytest.mark.parametrize(
    "command",
    [
        "LPOP list 25",
        "BLMPOP 0 1 list RIGHT COUNT 25",
        "SPOP set 25",
        "SPOP set 30",
        "ZPOPMAX zset 25",
        "LRANGE list 0 -1",
        "SMEMBERS set",
        "ZRANGE zset 0 -1",
        "ZRANGESTORE list zset 1 -1",
        "SORT set ALPHA STORE list",
        "SORT one ALPHA GET # GET #",
        "SUNIONSTORE list set",
        "ZDIFF 1 zset",
        "SUNION one other",
    ],
)
async def test_a_command_whose_reply_cannot_fit_changes_nothing(command, monkeypatch):
    monkeypatch.setattr(reading, "BYTES_MAX", 20_000)
    redis = InMemory()
    for number in range(30):
        for words in ("RPUSH list", "SADD set", "ZADD zset 1", "SADD one" if number % 2 else "SADD other"):
            await redis(*words.split(), b"%01000d" % number)
    assert await redis(*command.split()) == reading.TOO_LARGE
    assert await redis("LLEN", "list") == await redis("SCARD", "set") == await redis("ZCARD", "zset") == 30
    assert len(await redis("LPOP", "list", 10)) == 10


def test_a_list_is_not_read_far_beyond_the_size_of_a_reply():
    rows = Rows()
    rows(lists.push, False, True, *[bytes(1 << 20)] * 1000)
    assert rows(lists.get_range, 0, -1) == rows(lists.pop, True, 64) == reading.TOO_LARGE
    assert rows.read < 150


def test_a_hash_beyond_the_size_of_a_reply_keeps_all_names_but_not_all_values():
    item, value, names = Item(b"key"), bytes(1 << 20), {b"%d" % number for number in range(300)}
    for name in names:
        hashes.set_fields(item, name, value)
    found = hashes.get_all(item)
    assert found.keys() == names
    assert {*found.values()} == {each for _, each in hashes.sample(item, 300, 1)} == {value, None}
    assert "at most" in hashes.sample(item, -1000, 1).reason
    assert [*found.values()].count(value) == REPLY_BYTES_MAX // len(value) + 1


def test_a_hash_of_large_values_is_scanned_in_small_steps():
    item, value, cursor, names = Item(b"key"), bytes(1 << 20), None, []
    for number in range(100):
        hashes.set_fields(item, b"%d" % number, value)
    while cursor != 0:
        cursor, pairs = hashes.scan_fields(item, cursor or 0, 100)
        assert len(pairs) <= 4
        names += [int(name) for name, _ in pairs]
    assert sorted(names) == [*range(100)]


async def test_sort_bounds_the_values_that_get_multiplies():
    redis = InMemory()
    await redis("RPUSH", "list", *range(1001))
    assert "at most 1000000" in (await redis("SORT", "list", *["GET", "#"] * 1000)).reason


@pytest.mark.parametrize(
    ("operation", "sources", "result"),
    [
        ("OR", "a a a a a a a a b", b"\x7f\x01"),
        ("AND", "b b b b b b b b a", b"\x30\x00"),
        ("XOR", "a b none none none none none none a", b"\x3f\x01"),
        ("NOT", "b", b"\xc0\xfe"),
    ],
)
async def test_bitop_folds_any_number_of_sources(operation, sources, result):
    redis = InMemory()
    await redis("SET", "a", b"\x70")
    await redis("SET", "b", b"\x3f\x01")
    assert await redis("BITOP", operation, "k", *sources.split()) == 2
    assert redis.items[b"k"].value == result
