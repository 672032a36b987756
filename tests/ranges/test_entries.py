"""The entry codec, and what a replica does with entries that it cannot apply.

Recorded logs replay to the results and state of their release. For a new format, record a new log and
keep the old one.
"""

import lzma
import struct
from contextlib import closing, suppress
from itertools import count, product
from pathlib import Path
from types import SimpleNamespace

import cbor2
import pytest

from multiraft import StateMachineFailed, StorageFailed
from multiraft.ranges import Refused, function, open_database
from multiraft.ranges.machine import apply, deletions
from multiraft.ranges.machine.execution import validate
from multiraft.ranges.model import commands as c
from multiraft.ranges.model.outcomes import FAILED, Rejected
from multiraft.types import Entry
from multiraft.values import dumps, loads
from tests.ranges.hosts import config
from tests.ranges.random_log import RandomLog
from tests.ranges.replay import KEYS, facts, open_machines, replay

pytestmark = pytest.mark.slow
WRONG = [None, True, -1, 1 << 64, 0.5, "", b"", b"a", [], [[]], [b"a"], [b"b", b"a"], {}]


@pytest.fixture
def machines(tmp_path):
    with closing(open_machines(tmp_path)) as made:
        yield made


def test_logs_of_a_release_replay_to_the_same_results_and_state(machines):
    logs = cbor2.loads(lzma.decompress(Path(__file__).with_name("log-2.cbor.xz").read_bytes()))
    kinds = set()
    for group, (log, recorded) in enumerate(logs, 1):
        for data, found, expected in zip(log, replay(machines(group), log), recorded, strict=True):
            try:
                command = c.decode(data)
            except c.MalformedCheck as error:
                command, expected[0] = error.command, False
            assert found == expected, command
            assert c.encode(command) == data
            kinds.add(type(command))
    assert kinds == apply.KINDS.keys() - {c.Recover, c.Forget, c.Repack}


def damaged(value, random):
    """Replace, remove or add one element at any depth, also inside an encoded request."""
    if isinstance(value, bytes) and value[:2] >= b"\x83\x80" and random.random() < 0.9:
        return cbor2.dumps(damaged(cbor2.loads(value), random))
    if not isinstance(value, list) or not value or random.random() < 0.1:
        return random.choice(WRONG)
    (at,) = random.choices(range(len(value)), [len(cbor2.dumps(each)) for each in value])
    instead = random.choice([[], [value[at]] * 2, *[[damaged(value[at], random)]] * 10])
    return [*value[:at], *instead, *value[at + 1 :]]


def test_a_damaged_entry_is_valid_or_changes_nothing(machines):
    refused = 0
    for seed in range(1, 201):
        log = RandomLog(seed, machine := machines(seed))
        for _ in range(seed % 40):
            machine.apply([Entry(machine.seen + 1, 1, c.encode(log.draw()))])
        before = [facts(machine, key) for key in KEYS]
        for command in [log.draw() for _ in range(15)]:
            if isinstance(command, c.Prepare) and command.body.chunk:
                command.body = c.chunk_of(0, b"chunk")
            data = cbor2.dumps(damaged(cbor2.loads(c.encode(command)), log.random))
            takes = machine.makes_room(data)
            try:
                (result,) = machine.apply([Entry(machine.seen + 1, 1, data)])
            except c.UnknownCommand:
                break
            after = [facts(machine, key) for key in KEYS]
            if isinstance(result, Refused):
                refused += 1
                assert not takes
                if after != before:
                    with pytest.raises(c.MalformedCheck):
                        c.decode(data)
            before = after
    assert refused > 1000


@pytest.mark.parametrize(
    "data", [b"\x9f", dumps(5), dumps((".put", b"a")), dumps((".put", b"unlocked", b""))]
)
def test_a_staged_call_is_validated_when_it_is_whole(machines, data):
    log = [
        c.Prepare(b"a", 0, b"1", b"a", "", b"1", c.chunk_of(0, data), [b"a"]),
        c.Write(b"a", 0, b"1", [], [c.body_of([(".staged", b"a", 0, len(data))])]),
    ]
    machine = machines(1)
    _, ((code, _),) = machine.apply([Entry(at, 1, c.encode(each)) for at, each in enumerate(log, 1)])
    assert (code, machine.keys.count) == (FAILED, 0)


@pytest.mark.parametrize("bug", [TypeError, ValueError, KeyError, IndexError, AttributeError, struct.error])
def test_a_bug_during_apply_is_raised_and_stores_nothing(machines, monkeypatch, bug):
    def write(*arguments):
        apply.write(*arguments)
        raise bug

    monkeypatch.setitem(apply.KINDS, c.Write, write)
    with pytest.raises(bug):
        machines(1).apply([Entry(1, 1, c.encode(c.Write(b"a", 0, b"1", [], [(b"a", b"1")])))])
    machines(2).apply([Entry(1, 1, c.encode(c.Settle(b"a", b"1")))])  # it shares the write batch
    assert (machines(1).applied_index, machines(1).keys.head(b"a")) == (0, None)


async def test_a_bug_during_apply_stops_one_range_until_a_restart_with_the_fix(tmp_path, monkeypatch):
    settings = config(tmp_path, boundaries=[b"m"])
    async with open_database(settings) as db:
        await db.put(b"a", b"1")
        group = db.cluster.host.group(db.range_of(b"a"))
        with monkeypatch.context() as patch:
            patch.setitem(apply.KINDS, c.Write, lambda *_: [].pop())
            with pytest.raises(StateMachineFailed, match="IndexError"):
                await group.propose(c.encode(c.Write(b"a", 0, b"1", [], [(b"a", b"2")])))
        with pytest.raises(StateMachineFailed):
            await db.get(b"a")
        await db.put(b"z", b"1")
    async with open_database(settings) as db:
        assert [pair async for pair in db.scan()] == [(b"a", b"2"), (b"z", b"1")]


@pytest.mark.parametrize("method", ["get", "scan"])
def test_a_function_cannot_hide_a_storage_error_of_one_replica(machines, method):
    def broken(*_):
        raise StorageFailed("injected")

    @function("careless")
    def careless(item):
        item._stored.rows = SimpleNamespace(find=broken, iterate_fields=broken)
        with suppress(Exception):
            getattr(item.fields, method)(b"f")

    machines.functions["careless"] = careless
    requests = [c.body_of([("field", b"a", b"f", b"")]), c.body_of([("careless", b"a")])]
    with pytest.raises(StorageFailed):
        machines(1).apply([Entry(1, 1, c.encode(c.Write(b"a", 0, b"1", [], requests)))])


def test_calls_do_the_same_in_several_prepares_as_in_one_request(machines):
    def run(machine, *entries):
        return machine.apply(
            [Entry(at, 1, c.encode(each)) for at, each in enumerate(entries, machine.seen + 1)]
        )

    changes = [
        (".put", None),
        (".put", b"1"),
        ("field", b"f", None),
        ("field", b"g", b"2"),
        ("set", "tag", 3),
    ]
    whole, parts, ids = machines(1), machines(2), (number.to_bytes(2) for number in count(1))
    for names in product(changes, repeat=3):
        key, id_ = next(ids), next(ids)
        for machine in (whole, parts):
            run(machine, c.Write(key, 0, key, [], [c.body_of([("field", key, b"f", b"old")])]))
        calls = [(name, key, *arguments) for name, *arguments in names]
        ((expected,),) = run(whole, c.Write(key, 0, id_, [], [c.body_of(calls)]))
        prepared = run(
            parts, *(c.Prepare(key, 0, id_, key, "", id_, c.body_of([each]), []) for each in calls)
        )
        parts = machines(2)  # the intents come from their rows
        run(parts, c.Resolve(key, id_, True))
        assert [loads(results)[0] for results, _ in prepared] == loads(expected), names
        one, other = (
            (i.value, i.tag, len(i.fields), i.fields.scan())
            for i in (whole.keys.load(key), parts.keys.load(key))
        )
        assert one == other, names


def test_no_check_passes_if_its_key_has_changed_in_between(machines, monkeypatch):
    """After every sequence of four changes. All keys share one small bucket of deleted versions."""
    monkeypatch.setattr(deletions, "BUCKETS", 1)
    monkeypatch.setattr(deletions, "BUCKET_KEYS", 2)
    others = [(key, value) for key in (b"b", b"c") for value in (b"", None)]
    lease = c.body_of([(".put", b"a", b""), ("set", b"a", "expires_ms", 3)])
    changes = [[(b"a", b"")], [(b"a", None)], [lease], [c.Clear(b"a")], others, []]
    for group, sequence in enumerate(product(changes, repeat=4), 1):
        keys, current, outdated = (machine := machines(group)).keys, [], []
        for now, requests in enumerate(sequence, 1):
            version = keys.version(b"a")
            checks = [(b"a", version or -1 - keys.mark), (b"a", b"b", keys.mark, version > 0)]
            checks += [] if version else [(b"a", 0, keys.mark)]
            validate(keys, checks, lock_free=True)
            current += checks
            machine.apply([Entry(now, 1, c.encode(c.Write(b"a", now, bytes([now]), [], requests)))])
            if keys.version(b"a") != version:
                outdated = [*current]
            for check in outdated:
                with pytest.raises(Rejected):
                    validate(keys, [check], lock_free=True)
