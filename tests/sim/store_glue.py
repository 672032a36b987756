"""All that the simulator knows about the store's internals: its seams, its wiring and its planted bugs."""

import sys
from collections import deque
from contextlib import asynccontextmanager
from types import SimpleNamespace

import trio

from multiraft.cluster import Node
from multiraft.kv import machine
from multiraft.kv.commands import Ask
from multiraft.kv.division import Division
from multiraft.kv.far import open_store
from multiraft.kv.ranges import Ranges
from multiraft.kv.redis.about import About
from multiraft.kv.redis.limits import Buffered
from multiraft.kv.redis.session import Session
from multiraft.kv.redis.together import Gathered
from multiraft.kv.serve import RUNS
from multiraft.ranges.state.cleaner import Cleaner

Machine = machine.KeyValueMachine
EPOCH_S = 1_700_000_000


def patch_clocks(patch, world):
    clocks = {"time_ns": lambda: int((EPOCH_S + world.now) * 1e9), "thread_time": lambda: 0.0}
    for name, module in list(sys.modules.items()):
        if name.startswith(("multiraft.kv.", "multiraft.ranges.", "multiraft.cluster.")):
            for clock in clocks.keys() & vars(module).keys():
                patch.setattr(module, clock, clocks[clock])


def make_machines(patch, rows, submit):
    """The machine factory of one process. `submit(job)` stands in for the cleaner's thread."""
    cleaner = Cleaner(rows)
    cleaner._add = submit
    patch.setattr(machine, "Database", lambda *_, **__: rows)
    patch.setattr(machine, "Cleaner", lambda _: cleaner)
    machines = machine.KeyValueMachines("/dev/null/kv")  # no real file can be found below this
    assert machines.database is rows
    return machines


@asynccontextmanager
async def open_on(host, config, machines):
    """Yield the cluster, and the server that `pipeline` connects to."""
    async with (
        Node(host, config, RUNS).running() as cluster,
        open_store(cluster, Ranges(), machines) as store,
    ):
        server = SimpleNamespace(
            store=store, gathered=Gathered(store), about=About(0, None, store.now_ms), buffered=Buffered()
        )
        vars(server).update(password=None, split_transactions=False, tick=0, not_ready=lambda: None)
        yield cluster, server


async def pipeline(server, commands, gap_s, received):
    """Send Redis commands `gap_s` apart on one connection, and pass the reply bytes to `received`."""
    session, waiting, due = Session(server, 1), deque(commands), 0.0
    while waiting or session.replies:
        woken = trio.Event()
        session.wake, now = woken.set, trio.current_time()
        with server.store.turn():
            while waiting and due <= now and session.take(waiting[0]):
                waiting.popleft()
                due = now + gap_s
            server.gathered.submit()
        received(replies := session.ready())
        if waiting and due > now:
            await trio.sleep_until(due)
        elif not replies and (waiting or session.replies):  # taking replies may unblock a command
            await woken.wait()


def local_value(group, key):
    """What this replica has stored."""
    return group.machine.query(Ask(("get", key), 1))


def sync_does_nothing(patch):
    patch.setattr(Machine, "sync", lambda _: None)


def ranges_accept_any_key(patch):
    patch.setattr(machine, "is_for", lambda *_: True)


def redirected_writes_are_reversed(patch):
    came_back = Division._came_back

    def reverse(division, fence):
        for writes in division._late.values():
            writes.reverse()
        came_back(division, fence)

    patch.setattr(Division, "_came_back", reverse)
