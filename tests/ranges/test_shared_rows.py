"""A replica that shares its rows with other ranges answers like one that got them from a snapshot."""

from contextlib import closing
from pathlib import Path
from random import Random

import cbor2
import pytest

from multiraft.ranges.machine import expiry
from multiraft.ranges.model import commands as c
from multiraft.ranges.model.limits import TIME_MAX
from multiraft.ranges.model.locks import Footprint
from multiraft.ranges.model.spans import within
from multiraft.ranges.state.rows import KEY_AT, NUMBER
from multiraft.ranges.upkeep.repacking import Plan
from multiraft.types import KeyRange
from tests.ranges.replay import KEYS, open_machines, replay
from tests.ranges.test_reshaping import Disturbed

pytestmark = pytest.mark.slow
FIXTURE = Path(__file__).with_name("repack.cbor")
"""A log with a REPACK, and the history that it leads to. It must not change after a release."""


def apply(host, command):
    host.mark += 1
    return host.apply(host.owner(command.key), command)


def write(host, key, *calls):
    apply(host, c.Write(key, 1, b"%09d" % host.mark, [], [c.body_of(calls)]))


@pytest.mark.parametrize("seed", range(6))
def test_expiries_are_found_alike_whatever_else_is_in_the_index(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(expiry, "KEYS_MAX", 5)
    monkeypatch.setattr(expiry, "SORTED_MAX", 3)
    random, names = Random(seed), [b"a%02d" % number for number in range(30)]
    with closing(Disturbed(tmp_path, random)) as host:
        for key in names + [b"b%03d" % number for number in range(40 * seed)]:
            expires = random.randrange(2, 90) * (key > names[12] and random.random() < 0.8)
            write(host, key, (".put", key, b""), ("set", key, "expires_ms", expires))
        host._split(shared := host.ranges[0], host.machine(50, KeyRange(b"b", b"x")), b"b")
        alone = host.machine(51, shared.span)
        alone.restore([*shared.snapshot()])
        rows = alone.keys.parts.by_moment(alone.keys.rows.iterate, 0)
        index = [(NUMBER.unpack_from(row, KEY_AT)[0], row[KEY_AT + NUMBER.size :]) for row, _ in rows]
        for _ in range(100):
            spans = [tuple(sorted(random.sample(names, 2))) for _ in range(random.randint(1, 2))]
            first, last = sorted(random.sample(range(100), 2))
            assert [*expiry._due(shared.keys, spans, first, last, lambda moment, _: moment % 5)] == [
                (moment, key)
                for moment, key in index
                if first <= moment <= last and moment % 5 and any(within(key, *span) for span in spans)
            ]
            shared.keys.time = alone.keys.time = first // 3
            footprint = Footprint(spans=[(*span, False) for span in spans])
            assert expiry.next_expiry(shared.keys, footprint) == expiry.next_expiry(alone.keys, footprint)


def changes(host):
    return {
        key: [
            each
            for each in host.owner(key).keys.history.read(key, key + b"\0", 0)
            if each[1] == key and each[2]
        ]
        for key in KEYS
    }


@pytest.mark.parametrize("seed", range(8))
def test_a_repack_keeps_every_change_however_late_and_often_it_is_applied(tmp_path, seed):
    random, planned, now = Random(seed), [], 1000
    with closing(Disturbed(tmp_path, random)) as host:
        apply(host, c.Retain(b"", None, b"0", b"epoch", 40_000))
        for _ in range(40):
            for key in random.sample(KEYS, 2):
                write(host, key, (".put", key, b"%d" % host.mark))
            host.disturb()
            machine, now = random.choice(host.ranges), now + 900
            plan = Plan(machine.keys, machine.keys.history, now, random.choice([3000, TIME_MAX]))
            planned += [c.Repack(machine.span.start, now, each) for each in plan.entries() if each]
            del plan  # it pins the rows
            apply(host, c.Trim(machine.span.start, now, machine.mark))
            before = changes(host)
            for entry in random.sample(planned[-6:], min(len(planned), 2)):
                host.mark += 1
                owner = host.owner(entry.key)
                twin = host.machine(next(host.numbers), owner.span)
                twin.restore([*owner.snapshot()])
                for each in (owner, twin):
                    assert host.apply(each, entry, c.FORMAT_EFFECTS) == owner.span.end
                assert [*twin.canonical_state()] == [*owner.canonical_state()]
                twin.discard_unsynced()
                assert changes(host) == before
        assert planned


def test_a_recorded_repack_leads_to_the_same_history(tmp_path):
    log, history = cbor2.loads(FIXTURE.read_bytes())
    with closing(open_machines(tmp_path)) as machines:
        assert len([*replay(machine := machines(1), log)]) == len(log)
        assert [[*row] for row in machine.keys.history.snapshot()] == history
    assert [c.encode(c.decode(each), c.FORMAT_EFFECTS) for each in log] == log
    with pytest.raises(c.UnknownCommand):
        c.decode(c.encode(c.decode(log[-1]), c.FORMAT))
