"""Every form of EXEC checks its watches, and no blocking command loses an element. On simulated hosts.

To extend it, add to `BODIES`, `WATCHES` or `POPS`.
"""

from functools import partial

import pytest
import trio

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.later import Later
from multiraft.kv import types
from multiraft.kv.redis.commands import COMMANDS
from multiraft.kv.redis.server import Server
from multiraft.kv.redis.session import Session
from multiraft.kv.redis.workspace import transact
from multiraft.ranges.transactions import coordinator
from tests.ranges.simulated_cluster import simulated
from tests.ranges.test_programs import send

pytestmark = pytest.mark.slow

BODIES = ["", "PING", "GET a", "MGET a z", "SET a 1", "MSET a 1 z 1", "COPY a z", "BLPOP q 0", "DBSIZE"]
BODIES += ["PUBLISH c m", "UNWATCH", "SET a 1 EX never"]
"""One for each way in which EXEC runs its commands."""
WATCHES = {
    "WATCH w": True,
    "WATCH w, INCR w": False,
    "WATCH b w, INCR b": False,
    "WATCH b, WATCH w, INCR w": False,
    "WATCH w, INCR w, WATCH b": False,
    "WATCH w, INCR w, WATCH w": False,
    "DEL w, WATCH w, INCR w, DEL w, WATCH w": False,
    "WATCH w, INCR w, UNWATCH, WATCH w": True,
    "WATCH w, INCR w, MULTI, DISCARD": True,
    "WATCH w, INCR w, MULTI, EXEC": True,
    "WATCH w, INCR w, MULTI, GET, EXEC": True,
    "WATCH w, INCR w, RESET": True,
    "WATCH w, INCR w, EXEC": False,
    "WATCH w, INCR w, DISCARD": False,
    "WATCH w, INCR w, GET": False,
    "WATCH w, FLUSHALL": False,
}
"""Commands before MULTI, and whether EXEC succeeds after them."""
POPS = {
    "RPUSH q e": [
        "BLPOP q {}",
        "BRPOP a q {}",
        "BLMPOP {} 1 q LEFT",
        "BLMOVE q b LEFT LEFT {}",
        "BRPOPLPUSH q r {}",
    ],
    "ZADD q 1 e": ["BZPOPMIN q {}", "BZPOPMAX a q {}", "BZMPOP {} 1 q MIN"],
}
"""The blocking commands, by the write that wakes them."""
WRITE_S = 0.1


async def start(fleet):
    (host,) = await fleet.start(1, (b"m",), functions=types.FUNCTIONS)
    return Server(host.server, fleet.nursery)


async def run(session, commands):
    """Returns the last reply."""
    return [await send(session, *each.split()) for each in commands.split(",") if each.strip()][-1]


@pytest.mark.parametrize("splits", [False, True])
@simulated
async def test_every_form_of_exec_checks_every_watch(fleet, splits):
    session = Session(await start(fleet), 1)
    session.server.split_transactions = splits
    for before, succeeds in WATCHES.items():
        for body in BODIES:
            reply = await run(session, f"SET w 0, {before}, MULTI, {body}, EXEC")
            assert type(reply) is (list if succeeds else type(None)), (before, body, reply)


@pytest.mark.parametrize("end", ["timeout", "CLIENT UNBLOCK 2", "CLIENT UNBLOCK 2 ERROR", "close"])
@simulated
async def test_a_wait_that_ends_while_its_pop_is_in_flight_returns_the_element(fleet, monkeypatch, end):
    def slowly(*arguments):
        fleet.world.after(WRITE_S, partial(start_proposal, *arguments))

    async def pop(session, command, reply):
        reply.resolve(await run(session, command.format(1.8 * WRITE_S if end == "timeout" else 0)))

    names = {each.split()[0].encode() for commands in POPS.values() for each in commands}
    assert names == {name for name in COMMANDS if name.startswith((b"BL", b"BR", b"BZ"))}
    server, start_proposal = await start(fleet), Group.start_proposal
    other = Session(server, 1)
    monkeypatch.setattr(Group, "start_proposal", slowly)
    for push, commands in POPS.items():
        for command in commands:
            session, reply = Session(server, 2), Later()
            fleet.nursery.start_soon(pop, session, command, reply)
            await run(other, push)
            await trio.sleep(WRITE_S / 4)
            assert session.blocked.pop is not None, command
            if end == "close":
                session.close()
            elif end != "timeout":
                await run(other, end)
            assert "b'e'" in repr(await reply), command
            assert await run(other, "EXISTS q") == 0, command


@simulated
async def test_a_script_publishes_once_and_after_its_commit(fleet, monkeypatch):
    async def script(workspace):
        workspace.call(types.keys.delete, b"a")
        workspace.messages.append([b"PUBLISH", b"c", b"m"])
        if conflicts:
            await server.db.put(b"a", conflicts.pop())

    async def publish(_words):
        seen.append(await server.db.get(b"a"))

    server, conflicts, seen = await start(fleet), [b"1"], []
    monkeypatch.setattr(server.broker, "publish", publish)
    await transact(Session(server, 1), [b"a"], script)
    assert seen == [None]


@pytest.mark.parametrize("through", range(4))
@simulated
async def test_a_write_that_waits_for_a_lock_ends_with_its_client(fleet, monkeypatch, through):
    async def hold(tx):
        await tx.get(b"k")
        assert impatient.take([b"INCRBY", b"k", b"10"])
        await trio.sleep(1)
        impatient.give_up()
        await trio.sleep(1)

    monkeypatch.setattr(coordinator, "OPTIMISTIC_ATTEMPTS", 0)
    hosts = await fleet.start(4, (b"m",), functions=types.FUNCTIONS)
    server = Server(hosts[through].server, fleet.nursery)
    impatient, other = Session(server, 1), Session(server, 2)
    await hosts[0].server.transact(hold)
    await trio.sleep(5)
    assert await run(other, "INCR k") == 1
    assert not impatient.open
