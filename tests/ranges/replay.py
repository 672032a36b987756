"""What a range knows of each key, and what a log leads to. It also runs on release 0ee34067:

python -m tests.ranges.random_log | PYTHON_OF_0ee34067 -I tests/ranges/replay.py > tests/ranges/log-2.cbor.xz
"""

import lzma
import sys
import tempfile
from contextlib import closing
from email.mime.text import MIMEText
from functools import partial
from zlib import crc32

import cbor2

from multiraft.cluster.machine.machines import NOT_MINE
from multiraft.ranges import Abort, Refused, function
from multiraft.ranges.open import RangeMachines, by_name, open_directory
from multiraft.ranges.state.rows import KEY_AT, NUMBER, key_of_field
from multiraft.types import Entry, KeyRange

KEYS = [b"\0", b"a", b"a\0", b"a\0\1", b"b", b"c\xff"]
"""Some are adjacent, and some contain the bytes that end a key in a row."""
SPAN = KeyRange(b"", b"x")


@function("look", read_only=True, max_fields=3)
def look(item, start=b"", end=None, limit=None, reverse=False):
    fields = item.fields.scan(start, end, limit=limit, reverse=reverse)
    return (
        item.value,
        item.version,
        item.mark,
        item.now_ms,
        item.tag,
        item.expires_ms,
        len(item.fields),
        fields,
    )


@function("set")
def set_(item, attribute, value):
    setattr(item, attribute, value)


@function("field")
def field(item, name, value):
    return item.fields.delete(name) if value is None else item.fields.put(name, value)


@function("misbehave", read_only=True)
def misbehave(item, how):
    if how == "abort":
        raise Abort(item.value)
    if how == "write":
        item.value = b""
    return MIMEText("") if how == "mail" else None


def open_machines(path):
    functions = by_name([look, set_, field, misbehave])
    return RangeMachines(partial(open_directory, str(path), 1 << 20, 1 << 20), functions)


def records(machine, key):
    """What belongs to a key. No other range than the key's may have any."""
    keys, pending = machine.keys, machine.keys.pending
    rows = keys.rows.iterate
    found = [["token", row[KEY_AT:], v] for row, v in keys.side.by_anchor(rows) if key_of_field(row) == key]
    found += [["listed"] for _, each in keys.parts.sample(rows) if each == key]
    expiring = [row[KEY_AT:] for row, _ in keys.parts.by_moment(rows, 0)]
    found += [["expires", row] for row in expiring if row[NUMBER.size :] == key]
    for _, head in keys.heads(key, key + b"\0"):
        item = keys.load(key)
        found.append(["item", *head._replace(birth=b""), item.value, item.fields.scan()])
    if keys.history and (kept := keys.history.retained.get(key)):
        found.append(["retained", *kept])
    for id_, each in pending.receipts.items() if pending else ():
        if each.anchor == key:
            found.append(["receipt", id_, each.mark, [*map(list, each.spans)], pending.outcomes(id_)])
    for lock in (pending and pending.locks) or ():
        if key in lock.footprint:
            exclusive = lock.footprint.conflicts_with_span(key, key + b"\0", False)
            intents = [[*each] for each in lock.intents if each.key == key]
            owner = lock.id, lock.anchor, lock.coordinator, lock.age
            found.append(["lock", *owner, lock.mark, exclusive, intents, [*lock.chunk]])
    return sorted(found, key=repr)


def facts(machine, key):
    """All replicated state that can decide an answer about a key."""
    keys, pending, history = machine.keys, machine.keys.pending, machine.keys.history
    changes = history.read(key, key + b"\0", 0) if history else ()
    return {
        "records": records(machine, key),
        "time": keys.time,
        "horizons": [pending.horizon, pending.uuid_horizon] if pending else [b"", 0],
        "last version": keys.version_since(key, 0),
        "trimmed": history.trimmed.get(key) if history else 0,
        "changes": [[position, change] for position, each, change in changes if each == key and change],
    }


def replay(machine, log):
    """For each entry: whether a full disk takes it, its result, and a checksum of the state after it."""
    machine.key_range = SPAN
    for index, data in enumerate(log, 1):
        (result,) = machine.apply([Entry(index, 1, data)])
        result = "refused" if isinstance(result, Refused) else "not mine" if result is NOT_MINE else result
        state = [machine.keys.count, machine.keys.deleted, *(facts(machine, key) for key in KEYS)]
        yield cbor2.loads(cbor2.dumps([machine.makes_room(data), result, crc32(cbor2.dumps(state))]))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder, closing(open_machines(folder)) as machines:
        logs = enumerate(cbor2.loads(sys.stdin.buffer.read()), 1)
        recorded = [[log, [*replay(machines(group), log)]] for group, log in logs]
    sys.stdout.buffer.write(lzma.compress(cbor2.dumps(recorded)))
