"""Each guard of the Redis port holds for every command on keys. A new command needs a line here."""

from contextlib import closing
from itertools import product

import pytest
import trio

from multiraft import OutcomeUnknown, StorageFailed
from multiraft.admin.tokens import NO_TOKENS
from multiraft.kv.redis import multi, sandbox
from multiraft.kv.redis.commands import COMMANDS
from multiraft.kv.redis.login import Login
from multiraft.kv.redis.session import Session
from multiraft.kv.types.keys import version
from multiraft.ranges import TransactionTooLarge
from tests.kv.redis.test_session import begun, words
from tests.ranges.simulated_cluster import simulated
from tests.ranges.test_programs import exchange_at_once, send
from tests.ranges.test_redis_promises import run, start

ITEMS = "SET s 5, SET d 7, HSET h f 1 g 2, RPUSH l 1 2, RPUSH m 3, SADD t 1 2, SADD u 3, ZADD z 0 1 0 2"
KEYS = "sdhlmtuz"
"""Each expires in 1000 s. The key n is missing."""
EFFECTS = {
    "s=-1": "SET s 1, SET s 1 XX, SET s 1 GET, GETSET s 1, MSET s 1, PERSIST s, GETEX s PERSIST",
    "s=50": "SET s 1 EX 50, SETEX s 50 1, PSETEX s 50000 1, GETEX s EX 50, EXPIRE s 50, PEXPIRE s 50000",
    "s=-2": "GETDEL s, DEL n s, UNLINK s, EXPIREAT s 1, PEXPIREAT s 1, SET s 1 PXAT 1, GETEX s EXAT 1",
    "s=1000": "SET s 1 KEEPTTL, INCR s, DECR s, INCRBY s 2, DECRBY s 2, INCRBYFLOAT s 1, APPEND s 1, "
    "SETRANGE s 0 1, SETBIT s 0 1, BITFIELD s SET u8 0 1",
    "n=-1": "SETNX n 1, MSETNX n 1",
    "n=50": "SET n 1 NX EX 50",
    "n=1000": "COPY h n",
    "s=-2 n=1000": "RENAME s n, RENAMENX s n",
    "h=1000": "HSET h f 2, HMSET h f 2, HSETNX h e 1, HDEL h f, HINCRBY h f 1, HINCRBYFLOAT h f 1",
    "h=-2": "HDEL h f g",
    "l=1000": "LPUSH l 1, RPUSH l 1, LPUSHX l 1, RPUSHX l 1, LPOP l, RPOP l, LSET l 0 9, LTRIM l 0 0, "
    "LINSERT l AFTER 1 9, LREM l 0 1, BLPOP n l 0, BRPOP l 0, LMPOP 2 n l LEFT, BLMPOP 0 1 l LEFT",
    "l=1000 m=1000": "LMOVE l m LEFT LEFT, RPOPLPUSH l m, BLMOVE l m LEFT LEFT 0, BRPOPLPUSH l m 0",
    "m=1000": "RPOPLPUSH m m",
    "t=1000": "SADD t 9, SREM t 1, SPOP t",
    "t=1000 u=1000": "SMOVE t u 1",
    "z=1000": "ZADD z 1 1, ZINCRBY z 1 1, ZREM z 1, ZREMRANGEBYRANK z 0 0, ZREMRANGEBYLEX z - [1, ZPOPMIN z, "
    "ZPOPMAX z, BZPOPMIN z 0, BZPOPMAX z 0, ZMPOP 1 z MIN, BZMPOP 0 1 z MIN",
    "z=-2": "ZREMRANGEBYSCORE z 0 0",
    "d=-1": "BITOP NOT d s, SUNIONSTORE d t, SINTERSTORE d t, SDIFFSTORE d t, ZRANGESTORE d z 0 -1, "
    "ZUNIONSTORE d 1 z, ZINTERSTORE d 1 z, ZDIFFSTORE d 1 z, SORT l STORE d",
    "d=-2": "BITOP OR d n, SINTERSTORE d t u, ZRANGESTORE d n 0 -1, ZUNIONSTORE d 1 n, SORT n STORE d",
    "": "SET s 1 NX, SET n 1 XX, SETNX s 1, MSETNX n 1 s 1, RENAMENX s d, COPY s d, HSETNX h f 2, "
    "EXPIRE s 50 NX, EXPIRE s 50 GT, LPUSHX n 1, RPUSHX n 1, ZADD z NX 1 1, ZADD n XX 1 1, SMOVE t s 1, "
    "LMOVE l s LEFT LEFT, BLMOVE l s LEFT LEFT 0",
}
"""Writes, by the keys that they change and the TTL that each has afterwards."""
WRITES = {command: effect for effect, commands in EFFECTS.items() for command in commands.split(", ")}
READ_COMMANDS = (
    "GET s, MGET s d, STRLEN s, GETRANGE s 0 1, SUBSTR s 0 1, GETBIT s 0, BITCOUNT s, BITPOS s 1, LCS s d, "
    "BITFIELD_RO s GET u8 0, EXISTS s, TOUCH s, TYPE s, TTL s, PTTL s, EXPIRETIME s, PEXPIRETIME s, "
    "OBJECT REFCOUNT s, HGET h f, HMGET h f, HGETALL h, HKEYS h, HVALS h, HLEN h, HSTRLEN h f, HEXISTS h f, "
    "HSCAN h 0, HRANDFIELD h, LLEN l, LINDEX l 0, LRANGE l 0 1, LPOS l 1, SCARD t, SISMEMBER t 1, "
    "SMISMEMBER t 1, SMEMBERS t, SRANDMEMBER t, SSCAN t 0, ZCARD z, ZSCORE z 1, ZMSCORE z 1, ZRANK z 1, "
    "ZREVRANK z 1, ZCOUNT z 0 1, ZLEXCOUNT z - +, ZRANGE z 0 1, ZREVRANGE z 0 1, ZRANGEBYSCORE z 0 1, "
    "ZREVRANGEBYSCORE z 1 0, ZRANGEBYLEX z - +, ZREVRANGEBYLEX z + -, ZRANDMEMBER z, ZSCAN z 0, SUNION t u, "
    "SINTER t t, SINTERCARD 1 t, SDIFF t u, ZUNION 1 z, ZINTER 1 z, ZINTERCARD 1 z, ZDIFF 1 z, SORT_RO l"
)
READS = READ_COMMANDS.split(", ")
PUBLISHING = ["PUBLISH c m", "SPUBLISH c m"]
OTHER_WRITES = ["FLUSHDB", "FLUSHALL", "EVAL x 0", "EVALSHA x 0", *PUBLISHING]
OTHER_READS = ["SCAN 0", "KEYS *", "RANDOMKEY", "DBSIZE", "WATCH s", "EVAL_RO x 0", "EVALSHA_RO x 0"]
ALL = [*WRITES, *READS, *OTHER_WRITES, *OTHER_READS]


class Tasks(list):
    """A nursery that runs nothing."""

    def start_soon(self, *job):
        self.append(job)


def session_after(*commands):
    """A session, and a function that counts the requests and tasks that it has started."""
    session, waiting = begun(*commands, nursery=(tasks := Tasks()))
    session.ready()
    return session, lambda: len(waiting) + len(tasks)


def test_the_tables_have_every_command():
    for commands, is_write in ((WRITES, True), (READS, False)):
        assert {words(each)[0] for each in commands} == {n for n in COMMANDS if COMMANDS[n].write == is_write}


@pytest.mark.parametrize(
    ("before", "reply"),
    [
        ("no password", b"-NOAUTH"),
        ("RESET", b"-NOAUTH"),
        ("not ready", b"-LOADING"),
        ("SELECT 1", b"-ERR the last SELECT"),
        ("SUBSCRIBE c", b"-ERR Can't execute"),
        ("MULTI", b"+QUEUED"),
    ],
)
def test_no_command_starts_in_a_session_that_may_not_run_it(before, reply):
    session, started = session_after(*[before] * before[0].isupper())
    if reply == b"-NOAUTH":
        session.login, session.allowed = Login("secret", NO_TOKENS, ""), before == "RESET"
        session.take(words(before))
        session.ready()
    elif before == "not ready":
        session.server.not_ready = lambda: "starting"
    for command in ALL:
        if (before, command) not in [("MULTI", "WATCH s"), *product(["SELECT 1"], PUBLISHING)]:
            assert session.take(words(command))
            assert (session.ready()[: len(reply)], started()) == (reply, 0), command


def test_no_write_overtakes_a_read_and_nothing_overtakes_or_passes_a_task():
    def starts(*commands):
        session, started = session_after(*commands[:-1])
        before = started()
        return session.take(words(commands[-1])) or started() > before

    for command in [*WRITES, *OTHER_WRITES]:
        assert not starts("GET s", command), command
    for command in ALL:
        session, _ = session_after(command)
        is_task = bool(session.server.nursery)
        assert starts("SET s 1", command) == starts("INCR s", command) == (not is_task), command
        assert not starts("RENAME s d", command), command
        assert not starts(command, "SET s 1") or (command in WRITES and not is_task), command
    assert not starts("SET s 1", "MULTI", "GET s", "EXEC")


def test_no_write_that_times_out_is_reported_as_not_applied():
    for commands in [*zip(WRITES), *zip(OTHER_WRITES), ("MULTI", "SET s 1", "EXEC")]:
        session, _ = session_after(*commands)
        session.replies[-1].fail(TimeoutError("timed out"))
        assert session.ready().startswith(b"-UNKNOWN"), commands


@pytest.mark.parametrize("error", [OutcomeUnknown("injected"), StorageFailed("injected")])
def test_nor_is_one_that_may_be_in_the_log(error):
    for commands in (["SET s 1"], ["INCR s"], ["MULTI", "SET s 1", "EXEC"]):
        session, _ = session_after(*commands)
        session.replies[-1].fail(error)
        assert session.ready().startswith(b"-UNKNOWN"), commands


async def fill(session, keys):
    commands = [each for each in ITEMS.split(", ") if each.split()[1] in keys]
    expiries = [f"EXPIRE {key} 1000" for key in keys if key != "n"]
    await run(session, ",".join(["MULTI", "DEL n " + " ".join(keys), *commands, *expiries, "EXEC"]))


@pytest.mark.slow
@pytest.mark.parametrize("form", ["{}", "MULTI, {}, EXEC", "MULTI, DBSIZE, {}, EXEC"])
@simulated
async def test_every_write_changes_its_own_keys_and_their_expiry_as_in_redis(fleet, form):
    """Alone, in a batch and in a transaction. A change of version is what WATCH notices."""

    async def versions():
        found = await db.batch((version, key.encode()) for key in KEYS + "n")
        return dict(zip(KEYS + "n", found, strict=True))

    session, changed = Session(await start(fleet), 1), KEYS
    db = session.server.db
    for command, effect in WRITES.items():
        await fill(session, changed)
        before, changed = await versions(), dict(each.split("=") for each in effect.split())
        await run(session, form.format(command))
        assert {key for key, now in (await versions()).items() if now != before[key]} == {*changed}, command
        for key, wanted in changed.items():
            left = await run(session, f"TTL {key}")
            assert left == int(wanted) or 0 < int(wanted) - 20 < left < int(wanted), (command, key, left)


@pytest.mark.slow
@simulated
async def test_every_read_takes_an_expired_key_for_a_missing_one(fleet):
    session = Session(await start(fleet), 1)
    for command in [*READS, "KEYS *", "SCAN 0", "RANDOMKEY"]:
        missing, keys = await run(session, command), [key for key in KEYS if key in command.split()] or "s"
        await fill(session, keys)
        await run(session, ",".join(["MULTI", *(f"PEXPIRE {key} 50" for key in keys), "EXEC"]))
        await trio.sleep(0.05)
        assert await run(session, command) == missing, command


@pytest.mark.slow
@simulated
async def test_a_transaction_that_is_too_large_for_a_batch_still_checks_its_watch(fleet, monkeypatch):
    async def too_large(*_):
        raise TransactionTooLarge("the result exceeds the limit")

    session = Session(await start(fleet), 1)
    monkeypatch.setattr(multi, "run_batch", too_large)
    assert await run(session, "WATCH w, MULTI, HEXISTS h f, INCR a, EXEC") == [0, 1]
    assert await run(session, "WATCH w, INCR w, MULTI, HEXISTS h f, INCR a, EXEC") is None


@pytest.mark.slow
@simulated
async def test_no_form_of_a_read_only_script_writes(fleet, monkeypatch):
    async def exchange(*arguments):
        return exchange_at_once(*arguments)

    pytest.importorskip("lupa", reason="the extra `scripts` is not installed")
    monkeypatch.setattr(sandbox._Process, "exchange", exchange)
    session = Session(await start(fleet), 1)
    commands = [
        each for each in [*WRITES, "FLUSHDB", "FLUSHALL", *PUBLISHING] if each[:2] not in ("BL", "BR", "BZ")
    ]
    script = """
        local replies = {}
        for at, command in ipairs(ARGV) do
            local words = {}
            for word in command:gmatch('%S+') do words[#words + 1] = word end
            replies[at] = redis.pcall(unpack(words)).err
        end
        return replies
    """
    with closing(session.server.sandboxes):
        flagged = f"#!lua flags=no-writes\n{script}"
        digest, flagged_digest = [await send(session, "SCRIPT", "LOAD", each) for each in (script, flagged)]
        for form in [
            ("EVAL_RO", script),
            ("EVALSHA_RO", digest),
            ("EVAL", flagged),
            ("EVALSHA", flagged_digest),
        ]:
            alone = await send(session, *form, 0, *commands)
            await run(session, "MULTI")
            await send(session, *form, 0, *commands)
            assert await run(session, "EXEC") == [alone]
            assert ["read-only scripts" in str(each) for each in alone] == [True] * len(commands), form[0]
