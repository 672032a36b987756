"""A host returns to durable groups, on real sockets and files."""

import threading
from contextlib import AsyncExitStack

import trio

from multiraft import StateMachine, open_host
from multiraft.admin.health import described_health
from multiraft.cli.status import verdict_line
from tests.api.programs import PATIENCE_S, host_config, members_on, until

MIB = 1 << 20
QUIET, BUSY = 1, 2


async def test_a_host_gets_entries_or_a_snapshot_and_status_says_what_it_lacks(tmp_path):
    restoring, may_restore = [], threading.Event()

    class Stored(StateMachine):
        """Counts proposals in a file, and stands for a state of 2 MiB."""

        snapshot_on_demand = True

        def __init__(self, group, data_dir):
            self.group, self.path = group, data_dir / f"count-{group}"
            self.applied_index, self.count = map(
                int, self.path.read_text().split() if self.path.exists() else "00"
            )

        def apply(self, entries):
            self.applied_index, self.count = entries[-1].index, self.count + len(entries)
            return [None] * len(entries)

        def estimate_size(self):
            return 2 * MIB

        def sync(self):
            self.path.write_text(f"{self.applied_index} {self.count}")

        def snapshot(self):
            return [b"%d %d " % (self.applied_index, self.count), bytes(2 * MIB)]

        def restore(self, chunks):
            restoring.append(self.group)
            may_restore.wait(PATIENCE_S)
            self.applied_index, self.count = map(int, b"".join(chunks).split(b" ", 2)[:2])

    def opened(name, **more):
        return open_host(
            host_config(tmp_path, name, max_log_bytes=4 * MIB, segment_bytes=MIB // 4, **more), Stored
        )

    async with AsyncExitStack() as stack:
        a, b = [await stack.enter_async_context(opened(name)) for name in "ab"]
        async with opened("c") as c:
            address, members = c.address, members_on([a, b, c])
            for host in (a, b, c):
                await host.create_groups({QUIET: members, BUSY: members})
            for group in (QUIET, BUSY):
                await c.group(group).propose(b"x")
        for _ in range(40):
            await a.group(QUIET).propose(b"x")
        while any(host.group(BUSY).status().first_index < 100 for host in (a, b)):
            await a.group(BUSY).propose(bytes(MIB // 8))
        async with opened("c", listen=address) as c:
            try:
                with trio.fail_after(PATIENCE_S):
                    await until(lambda: restoring and c.group(QUIET).machine.count == 41)
                    await a.group(BUSY).propose(bytes(MIB // 8))
                    while not (health := await c.health()).behind_bytes:  # noqa: ASYNC110 - it has no event
                        await trio.sleep(0.05)
                assert "1 of 2 groups not caught up here; this host still lacks" in verdict_line(
                    described_health(health)
                )
                lines = [verdict_line(described_health(await host.health())) for host in (a, b)]
                assert any(
                    f"{address} still lacks" in each and "in 1 group led here" in each for each in lines
                )
            finally:
                may_restore.set()
            await c.group(BUSY).read_barrier()
            await until(lambda: not [*tmp_path.glob("*/snapshots/*/*")])
            assert restoring == [BUSY]
