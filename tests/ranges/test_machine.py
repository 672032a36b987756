"""Log entries applied to a range on real RocksDB, without a host."""

from functools import partial
from pathlib import Path

import cbor2
import pytest

from multiraft.cluster.model.table import Table
from multiraft.ranges.feeds import cursors
from multiraft.ranges.feeds.pages import PageReader, find_problem
from multiraft.ranges.machine.execution import validate
from multiraft.ranges.machine.machine import RangeMachines
from multiraft.ranges.machine.paging import page_of
from multiraft.ranges.model import commands as c
from multiraft.ranges.model.effects import pack
from multiraft.ranges.model.functions import by_name
from multiraft.ranges.model.item import Effect
from multiraft.ranges.model.outcomes import (
    APPLIED,
    BARRED,
    BARRED_NOW,
    BLOCKED,
    CHANGED,
    FORGOTTEN,
    REPLAYED,
    TOO_LARGE,
    Rejected,
)
from multiraft.ranges.model.tokens import make_token
from multiraft.ranges.state.shared import open_directory
from multiraft.types import Entry, KeyRange
from multiraft.values import Refused, dumps, loads
from tests.ranges.hosts import FUNCTIONS

FIXTURE = Path(__file__).with_name("formats.cbor")
"""Entries of format 2, the snapshot of format 4 that they lead to, and a directory of format 4."""
TOKEN = [*make_token(b"once", b"a", (), 1000, 60)]


@pytest.fixture
def machines(tmp_path):
    made = RangeMachines(partial(open_directory, str(tmp_path), 1 << 20, 1 << 20), by_name(FUNCTIONS))
    yield made
    made.close()


def entry(kind, *operands):
    return cbor2.dumps([c.FORMAT, kind, b"a", *operands])


def write(id_, *calls, now=1000, checks=(), token=None):
    return entry(c.WRITE, now, id_, [], [dumps([calls, checks, token])], None, None)


def prepare(id_, *calls, now=1000, locks=()):
    return entry(c.PREPARE, now, id_, b"home", "host:1", id_, dumps([calls, [], None]), locks)


def apply(machine, *entries):
    """The result of the last entry."""
    return machine.apply([Entry(machine.seen + n, 1, data) for n, data in enumerate(entries, 1)])[-1]


def test_a_settled_id_is_never_applied_even_after_its_tombstone_has_expired(machines):
    machine, late = machines(1), write(b"5", ("add", b"a", 1))
    assert apply(machine, entry(c.SETTLE, b"5")) == [BARRED_NOW, None]
    assert apply(machine, late) == [[BARRED, b""]]
    apply(machine, entry(c.EXPIRE, 0, [b"5"], []))
    machine = machines(1)
    assert apply(machine, late) == [[BARRED, b"5"]]
    assert apply(machine, entry(c.SETTLE, b"5")) == [FORGOTTEN, None]


def test_a_commit_record_expires_only_after_it_is_closed(machines):
    machine, expire = machines(1), entry(c.EXPIRE, 0, [b"1"], [])
    machine.key_range = KeyRange(b"", b"m")
    apply(machine, entry(c.WRITE, 0, b"1", [], [dumps([[], [], None])], None, [[b"x", None]]))
    assert apply(machine, expire, entry(c.SETTLE, b"1"))[0] == APPLIED
    assert apply(machine, entry(c.CLOSE, b"1"), expire, entry(c.SETTLE, b"1"))[0] == FORGOTTEN


def test_an_entry_sees_earlier_entries_of_the_same_apply_call(machines):
    machine = machines(1)
    scanned = write(b"2", checks=[[b"a", None, 0, 0]])
    assert apply(machine, write(b"1", ("push", b"b", b"x")), scanned) == [[CHANGED, b"a"]]
    (results,) = apply(machine, write(b"3", ("push", b"b", b"y")), write(b"4", ("listed", b"b", None, True)))
    assert loads(results) == [[b"y", b"x"]]


@pytest.mark.parametrize("locks", [[b"a", b"b"], [[b"a", None]]])
def test_a_lock_keeps_an_item_from_expiring_but_revives_none(machines, locks):
    machine = machines(1)
    apply(machine, write(b"1", ("lease", b"a", b"short", 10), ("lease", b"b", b"long", 1000)))
    apply(machine, prepare(b"2", now=1500, locks=locks), entry(c.SWEEP, 9000, [b"b"]))
    assert [machine.keys.load(key).value for key in (b"a", b"b")] == [None, b"long"]
    apply(machine, entry(c.RESOLVE, b"2", False))
    assert machine.keys.load(b"b").value is None


def test_a_deletion_stays_visible_to_a_watch_after_many_others_and_a_snapshot(machines):
    def put(id_, keys, value):
        return write(id_, *((".put", key, value) for key in keys))

    others = [b"%d" % n for n in range(3000)]
    apply(machines(1), put(b"1", [b"a"], b""), put(b"2", others, b""), put(b"3", [b"a", *others], None))
    machines(2).restore(machines(1).snapshot())
    assert apply(machines(2), write(b"4", checks=[[b"a", 0, 0]])) == [[CHANGED, b"a"]]
    assert apply(machines(2), write(b"5", checks=[[b"a", 0, 3]])) == [dumps([])]


def test_a_staged_call_survives_a_snapshot_and_runs_only_if_it_is_whole(machines):
    data = dumps(["add", b"a", 5])
    first, second = (
        entry(c.PREPARE, 0, b"1", b"a", "host:1", b"1", dumps([[], [], [0, chunk]]), [b"a"])
        for chunk in (data[:4], data[4:])
    )
    commit = write(b"1", (".staged", b"a", 0, len(data)))
    apply(machines(1), first)
    machines(2).restore(machines(1).snapshot())
    assert apply(machines(2), second, commit) == [dumps([5])]
    assert apply(machines(1), entry(c.RESOLVE, b"1", False), second, commit) == [[BARRED, None]]
    assert not machines(1).makes_room(first)


def test_garbage_is_refused_but_what_others_may_know_stops_the_replica(machines):
    machine = machines(1)
    for garbage in (b"", b"\xff", cbor2.dumps([2]), entry(c.WRITE, 1)):
        assert isinstance(apply(machine, garbage), Refused)
    for later in (cbor2.dumps([4]), entry(99), write(b"1", ("later", b"a"))):
        with pytest.raises(c.UnknownCommand):
            apply(machine, later)


def test_a_full_disk_takes_deletions_and_recovery(machines):
    taken = [entry(c.SETTLE, b"1"), entry(c.RESOLVE, b"1", True), prepare(b"1", (".put", b"a", None))]
    refused = [write(b"1", ("add", b"a", 1)), prepare(b"1", (".put", b"a", b"1"))]
    assert [*filter(machines(1).makes_room, taken + refused)] == taken


def test_the_recorded_formats_are_read(machines):
    entries, snapshot, directory = cbor2.loads(FIXTURE.read_bytes())
    apply(machines(1), *entries)
    machines(2).restore([snapshot])
    for machine in (machines(1), machines(2)):
        item = machine.keys.load(b"a")
        assert (item.value, item.tag, item.expires_ms) == (b"value", 7, 6000)
        assert item.fields.scan() == [(bytes(4), b"field")]
        assert apply(machine, entry(c.SETTLE, b"1")) == [APPLIED, [dumps([None, 1])]]
        assert apply(machine, write(b"3", token=TOKEN))[0][0] == REPLAYED
        assert apply(machine, write(b"4", ("add", b"b", 1))) == [[BLOCKED, None]]
        assert apply(machine, entry(c.RESOLVE, b"2", True), write(b"5", ("add", b"b", 1))) == [dumps([6])]
    table = Table.decode(directory)
    assert (table.settings.idempotency_s, table.encode()) == (60, directory)


def test_the_recorded_history_and_cursor_are_read(machines):
    entries, snapshot, cursor = cbor2.loads(FIXTURE.with_name("history.cbor").read_bytes())
    apply(machines(1), *entries)
    machines(2).restore([snapshot])
    pieces = cursors.decode(cursor, 7, b"a", None).pieces(b"a")
    for keys in (machines(1).keys, machines(2).keys):
        assert find_problem(keys, pieces) is None
        assert [(key, loads(change)) for key, change in PageReader(keys, pieces).read()[1]] == [
            (b"a", [b"", 0, 0, {bytes(4): b"field"}, True]),
            (b"a", [None]),
        ]


def test_a_delayed_or_misdated_trim_neither_shortens_nor_stops_retention(machines):
    machine = machines(1)
    apply(machine, entry(c.RETAIN, None, b"1", b"epoch", 4000), write(b"2", ("add", b"a", 1)))
    apply(machine, entry(c.TRIM, 10**12, 2), entry(c.TRIM, 1000, 2), write(b"3", ("add", b"a", 1)))
    apply(machine, entry(c.TRIM, 2000, 4), entry(c.TRIM, 2001, 4))  # proposed before that write
    apply(machine, entry(c.TRIM, 9000, 7), entry(c.TRIM, 12_999, 8))
    assert len([*machine.keys.history.read(b"a", None, 0)]) == 2
    apply(machine, entry(c.TRIM, 13_000, 9))
    assert not machine.keys.history.segments


def test_retained_spans_are_limited_and_a_settled_request_changes_none(machines):
    def retain(number, id_=b"1"):
        return cbor2.dumps([c.FORMAT, c.RETAIN, b"%03d" % number, b"%03d!" % number, id_, b"epoch", 1000])

    machine = machines(1)
    assert apply(machine, entry(c.SETTLE, b"2"), retain(0, b"2"))[0][0] == BARRED
    assert machine.keys.history is None
    assert apply(machine, *map(retain, range(257)))[0][0] == TOO_LARGE
    assert apply(machine, retain(255)) == [b"255!"]


@pytest.mark.parametrize("how", ["deleted", "expired", "swept"])
def test_a_key_that_came_and_went_fails_each_validation_without_locks(machines, how):
    machine = machines(1)
    apply(machine, write(b"1", (".put", b"z", b"")))
    mark = machine.keys.mark
    checks = [(b"b", -1 - mark), (b"b", 0, mark), (b"a", b"c", mark, 0)]
    validate(machine.keys, checks, lock_free=True)
    apply(machine, write(b"2", ("lease", b"b", b"", 10)))
    went = {
        "deleted": write(b"3", (".put", b"b", None)),
        "expired": write(b"3", ("add", b"z", 1), now=2000),
        "swept": entry(c.SWEEP, 2000, [b"b"]),
    }
    apply(machine, went[how])
    assert machine.keys.version(b"b") == 0
    for check in checks:
        with pytest.raises(Rejected):
            validate(machine.keys, [check], lock_free=True)


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("tag", [None, 0, 7])
def test_no_scan_omits_a_key_that_has_expired_only_by_the_readers_clock(machines, reverse, tag):
    """A reader with a slower clock would find it again."""
    machine = machines(1)
    apply(machine, write(b"1", ("lease", b"b", b"", 10)))
    with pytest.raises(Rejected):
        page_of(machine.keys.pinned(), b"a", None, 9, 999, tag, 2000, reverse)
    apply(machine, entry(c.SWEEP, 2000, [b"b"]))
    assert page_of(machine.keys.pinned(), b"a", None, 9, 999, tag, 0, reverse).items == []


def test_no_split_or_merge_revives_an_expired_key(machines):
    left, right = machines(1), machines(2)
    apply(left, write(b"1", ("lease", b"b", b"", 10), ("lease", b"x", b"", 10), ("lease", b"y", b"", 5000)))
    apply(left, write(b"2", ("add", b"a", 1), now=2000))
    left.key_range, right.key_range = KeyRange(b"", b"m"), KeyRange(b"m")
    left.split(Entry(left.seen + 1, 1, b"m"), right)
    assert [left.keys.version(b"b"), right.keys.version(b"x")] == [0, 0]
    assert right.keys.version(b"y")
    apply(right, cbor2.dumps([c.FORMAT, c.SWEEP, b"x", 9000, [b"x"]]))
    left.key_range = KeyRange()
    left.merge(Entry(left.seen + 1, 1, b""), right)
    assert left.keys.version(b"y") == 0


@pytest.mark.parametrize("replaced", [False, True])
@pytest.mark.parametrize("fields", [{}, {b"new": b"new"}])
def test_an_effect_keeps_the_old_fields_unless_it_replaces_the_item(machines, replaced, fields):
    machine, kept = machines(1), [] if replaced else [b"old"]
    effect = pack(Effect(b"a", b"value", 0, 0, len(kept) + len(fields), replaced, fields))
    apply(machine, write(b"1", ("push", b"a", b"old")), write(b"2", (".effect", b"a", False, *effect[1:])))
    assert apply(machine, write(b"3", ("listed", b"a"))) == [dumps([[*kept, *fields.values()]])]
