"""Entries of format 3 and snapshot stream 5 keep their meaning.

`python -m tests.formats.test_effects_format` wrote the fixture. Do not run it again after a release.
"""

import lzma
import tempfile
from contextlib import closing
from pathlib import Path

import cbor2

from multiraft.ranges.model import commands as c
from multiraft.ranges.model.timing import Timing
from multiraft.ranges.model.tokens import bundle, stamp_token
from multiraft.ranges.state import rows, stream
from tests.ranges.replay import KEYS, SPAN, facts, open_machines, replay
from tests.sim.effects import Leader

FIXTURE = Path(__file__).with_name("effects-3.cbor.xz")


def state(machine):
    pending = machine.keys.pending
    found = [machine.mark, pending.torn, pending.clients.stored(), *(facts(machine, key) for key in KEYS)]
    return cbor2.loads(cbor2.dumps(found))


def test_a_log_replays_without_its_functions_and_a_snapshot_restores(tmp_path):
    for number, (log, results, snapshot, last) in enumerate(
        cbor2.loads(lzma.decompress(FIXTURE.read_bytes()))
    ):
        with closing(open_machines(tmp_path / str(number))) as machines:
            replayed, restored = machines(1), machines(2)
            assert snapshot.startswith(stream.MAGIC_EFFECTS)
            restored.restore([snapshot])
            assert machines.state.format == rows.FORMAT_EFFECTS
            assert [*replay(replayed, log)] == results
            restored.key_range = SPAN
            assert state(restored) == state(replayed) == last


def record(scene):
    leader = Leader(1, scene)
    leader.run(150)
    stamps = [stamp_token(b"a", bytes([n]) * 12, n) for n in (1, 2, 3)]
    bodies = [
        c.body_of([("step", b"a", "add", 1)], [Timing(1).encode()], stamps[0]),
        c.body_of(
            [(".effect", b"b", False, b"v", 2, 0, 1, True, [b"f"], [b"1"]), (".unretained", b"b")],
            (),
            bundle(stamps[1:]),
        ),
    ]
    leader.propose(c.Resolve(b"a", leader.attempt, True), c.Write(b"a", 0, leader.new_id(), [], bodies))
    leader.propose(c.Forget(b"a", 2), c.Recover(b"a", 1000))
    log = [each[0] for each in leader.applied + leader.log]
    with tempfile.TemporaryDirectory() as folder, closing(open_machines(folder)) as machines:
        results = [*replay(machine := machines(1), log)]
        return log, results, b"".join(machine.snapshot()), state(machine)


if __name__ == "__main__":
    FIXTURE.write_bytes(lzma.compress(cbor2.dumps([*map(record, ("calm", "chain", "expiry", "intents"))])))
