"""A generated log of format 1. `PYTHON_OF_56a5f20c -I old_log.py > old_log.txt` records what it leads to."""

import hashlib
import random
import sys
import tempfile

import cbor2

from multiraft.types import Entry, KeyRange

KEYS = [b"a", b"b", b"c", b"d"]
VALUES = [b"", b"1", b"-7", b"1.5", b"text", b"9223372036854775807"]


def operation(source, now):
    pick, key = source.choice, source.choice(KEYS)
    value, field, when = pick(VALUES), pick(KEYS), pick([0, 1, now, now + 5, now + 50])
    name, *arguments = pick(
        [
            ["put", value, when, pick([False, True]), pick([None, False, True]), pick([False, True])],
            [pick(["get", "take", "length", "kind", "version", "expiry", "contents"])],
            [pick(["count_fields", "get_all"])],
            [pick(["delete", "exists", "sweep", "get_field", "get_fields", "delete_fields"]), field],
            [pick(["append", "add_float"]), value],
            [pick(["set_fields", "set_new_field"]), field, value],
            ["get_and_expire", when],
            ["expire", when, pick(["", "nx", "xx", "gt", "lt", "gtxx", "ltxx"])],
            ["add", pick([0, 1, -3])],
            ["add_to_field", field, pick([0, 1])],
            ["set_range", pick([0, 3]), value],
            ["get_range", pick([0, -2]), pick([1, -1, -5])],
            ["scan_fields", 0, 2],
        ]
    )
    return [name, key, *arguments]


def entries(seed):
    source = random.Random(seed)
    for now in range(100, 400):
        operations = [operation(source, now) for _ in range(source.randint(1, 4))]
        watched = source.choice([[], [], [], [b"a", 0], [b"b", 2 * (now - 100) - 1]])
        command = [1, operations[0][1], b"\4" + cbor2.dumps([now - source.randrange(3), watched, operations])]
        if source.random() < 0.1:
            data = [b"\0plain", b"\1", b"\6", b"\2" + cbor2.dumps([b"1", source.choice([b"c", b"z"]), None])]
            command = [1, source.choice([*KEYS, b"z"]), source.choice(data)]
        yield cbor2.dumps(command)
        yield cbor2.dumps([1, b"a", b"\4" + cbor2.dumps([0, [], [["contents", key] for key in KEYS]])])


def results(machine, seed, dumps):
    machine.key_range = KeyRange(b"", b"m")
    log = [Entry(index, 1, data) for index, data in enumerate(entries(seed), 1)]
    for at in range(0, len(log), 7):
        yield from map(dumps, machine.apply(log[at : at + 7]))
        header, *blocks, _ = machine.snapshot()
        yield header
        flat = [each for block in blocks for each in cbor2.loads(block[4:])]
        # Without fields: those of a deleted hash stay until a thread cleans them up.
        yield dumps([row for row in zip(flat[::2], flat[1::2], strict=True) if row[0][:1] in b"hkx"])


def digests(machines, dumps):
    return [hashlib.sha256(b"".join(results(machines(n), n, dumps))).hexdigest()[:16] for n in range(1, 21)]


if __name__ == "__main__":
    from multiraft.kv.machine import KeyValueMachines
    from multiraft.kv.values import dumps

    with tempfile.TemporaryDirectory() as folder:
        made = KeyValueMachines(folder)
        sys.stdout.write("\n".join(digests(made, dumps)) + "\n")
        made.close()
