"""The records that make a connected client's write apply once."""

from contextlib import closing
from random import Random

import pytest

from multiraft.ranges import IdempotencyError
from multiraft.ranges.model import commands as c
from multiraft.ranges.model.outcomes import REPLAYED, REUSED, code_of
from multiraft.ranges.model.tokens import stamp_token
from multiraft.ranges.upkeep import idle_clients
from multiraft.types import Entry
from tests.ranges.hosts import one_host, pending, until
from tests.ranges.replay import KEYS
from tests.ranges.test_reshaping import Disturbed

pytestmark = pytest.mark.slow


def apply(host, command):
    machine, host.mark = host.owner(command.key), host.mark + 1
    return machine.apply(
        [Entry(machine.seen + host.mark - machine.mark, 1, c.encode(command, c.FORMAT_EFFECTS))]
    )[0]


def write(host, key, slot, time_us, now=0):
    body = c.body_of([(".put", key, b"")], (), stamp_token(key, slot, time_us))
    return code_of(apply(host, c.Write(key, now, host.mark.to_bytes(16), [], [body]))[0])


@pytest.mark.parametrize("seed", range(3))
def test_no_write_applies_twice_however_ranges_change(tmp_path, seed):
    random, writes, forgotten = Random(seed), [], 0
    with closing(Disturbed(tmp_path, random)) as host:
        for now in range(1, 31):
            writes.append((random.choice(KEYS[1:]), b"slot %d" % random.randrange(4), now))
            assert write(host, *writes[-1]) is None
            if random.random() < 0.2:
                apply(host, c.Forget(random.choice(KEYS), forgotten := max(now - 3, 0)))
            random.choice([host.split, host.split, host.merge, host.restore, host.restart, host.move])(
                writes[-1][0]
            )
            assert host.owner(writes[-1][0]) in host.machines.expiring.values()
            latest = {slot: time_us for _, slot, time_us in writes}
            for key, slot, time_us in writes:
                is_kept = time_us == latest[slot] >= forgotten
                assert write(host, key, slot, time_us) in ([REPLAYED] if is_kept else [REPLAYED, REUSED])
        assert all(len(each.keys.pending.clients.records) <= 5 for each in host.ranges)


def test_writes_resume_after_the_clocks_were_ahead(tmp_path):
    with closing(Disturbed(tmp_path, Random(0))) as host:
        assert write(host, KEYS[1], b"ahead", 10**12, now=10**9) is None
        apply(host, c.Forget(KEYS[1], 10**13))
        assert write(host, KEYS[1], b"slot", 10**9) == REUSED
        apply(host, c.Rewind(KEYS[1], 10**6))
        assert write(host, KEYS[1], b"slot", 10**9) is None


async def test_the_records_of_an_idle_client_are_forgotten(tmp_path, monkeypatch):
    def put(slot, time_ms):
        return db._local.sender.request(
            [(".put", b"a", b"")], True, token=stamp_token(b"a", slot, 1000 * time_ms)
        )

    monkeypatch.setattr(idle_clients, "INTERVAL_S", 0.05)
    async with one_host(tmp_path, ()) as db:
        await put(b"active", db.now_ms())
        await put(b"idle", earlier := db.now_ms() - 301_000)
        await until(lambda: pending(db)[0].clients.records.keys() == {b"", b"active"})
        with pytest.raises(IdempotencyError):
            await put(b"idle", earlier)
