"""Ranges with the store's functions on real RocksDB, without a host."""

from functools import partial
from itertools import count

import cbor2

from multiraft.kv.types import FUNCTIONS
from multiraft.ranges.machine.machine import RangeMachines
from multiraft.ranges.machine.paging import page_of
from multiraft.ranges.model import commands
from multiraft.ranges.model.calls import ReadBody
from multiraft.ranges.model.functions import by_name
from multiraft.ranges.reads import listing
from multiraft.ranges.requests.modes import STALE
from multiraft.ranges.requests.replica import NO_TIME, read_now
from multiraft.ranges.state.rocks import TABLE_BYTES
from multiraft.ranges.state.rows import KEY_AT, NUMBER
from multiraft.ranges.state.shared import open_directory
from multiraft.values import dumps

_ids = count(1)


def open_machines(path):
    return RangeMachines(partial(open_directory, str(path), 64 << 20, TABLE_BYTES), by_name(FUNCTIONS))


def encode(kind, key, *operands):
    return cbor2.dumps([commands.FORMAT, kind, key, *operands])


def _write(key, requests, now=0):
    number = next(_ids)
    return encode(
        commands.WRITE, key, now, number.to_bytes(16), [(number - 1).to_bytes(16)], requests, None, None
    )


def encode_multi(writes):
    return _write(writes[0][0], writes)


def encode_put(key, value):
    return encode_multi([(key, value)])


def encode_delete(key):
    return encode_put(key, None)


def encode_clear(key):
    return _write(key, [[key]])


def encode_operations(now, calls, *checks):
    return _write(calls[0][1], [dumps([calls, checks, None])], now)


def encode_sweep(now, *keys):
    return encode(commands.SWEEP, keys[0], now, keys)


def ask(machine, *call):
    return read_now(machine, ReadBody([call], (), None), NO_TIME, STALE)[0]


def scan(machine, start=b"", end=None, limit=1 << 30, max_bytes=1 << 30):
    """The strings of a page, and where it ends."""
    return page_of(machine.keys.pinned(), start, end, limit, max_bytes, 0, 0)[:2]


def named(machine):
    found = sorted(key for _, key in listing._names(machine.keys, 0, 0, None, None)[1])
    keys = machine.keys
    assert sum(keys.parts.by_key(keys.state.database.count, b"\0", None)) == len(found)
    assert not keys.counted or keys.count == len(found)
    return found


def expiring(machine):
    rows = machine.keys.parts.by_moment(machine.keys.rows.iterate, 0)
    return [row[KEY_AT + NUMBER.size :] for row, _ in rows]
