"""Scripts: the replies are Redis', and what they do takes effect as one."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import hiredis
import pytest
import redis

from tests.kv.redis.servers import Client, Word, needs_redis_server, one_host, plain, real_redis

pytest.importorskip("lupa", reason="the extra `scripts` is not installed")
pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    with one_host(tmp_path_factory.mktemp("scripts"), "--groups", "16") as port:
        yield port


@pytest.fixture
def client(port: int) -> Iterator[Client]:
    client = Client(port)
    client("FLUSHDB")
    yield client
    client.close()


SAME = [
    "return {1, 2.9, {'x', false, true}, nil, 4}",
    "return {ok = 'fine'}",
    "return {err = 'MY error'}",
    "return redis.status_reply('fine')",
    "return redis.error_reply('MY error')",
    "return redis.error_reply('-MY error')",
    "return redis.error_reply('error')",
    "return redis.sha1hex(ARGV[1])",
    "return redis.sha1hex(1)",
    "return {#KEYS, #ARGV, KEYS[1], ARGV[2]}",
    "return redis.call('get', KEYS[1])",
    "return {redis.call('set', KEYS[1], 5), redis.call('incrby', KEYS[1], ARGV[1])}",
    "redis.call('set', KEYS[1], 'x', 'PX', 100000); return redis.call('ttl', KEYS[1])",
    "return redis.pcall('incr', KEYS[1])",
    "return redis.pcall('incr', KEYS[1]).err",
    "return redis.call('hset', KEYS[2], 'f', 1)",
    "return {redis.call('hgetall', KEYS[2]), redis.call('hget', KEYS[2], 'g'), redis.call('type', KEYS[2])}",
    "return redis.call('mget', KEYS[1], KEYS[2])",
    "return {redis.call('del', KEYS[1], KEYS[2]), redis.call('exists', KEYS[1])}",
    "local ok, error = pcall(redis.call, 'hget', KEYS[1]); return {ok, type(error), error.err ~= nil}",
    "return string.format('%05d', 42)",
    "error()",
    "error({err = 'MY error'})",
    "local a = 1\nerror('no')",
    "redis.call('incrby', KEYS[1], 'x')",
    "return redis.call('nothing')",
    "return missing",
    "return redis.sha1hex()",
    "return {{double = 1.5}, {map = {a = 1}}, {set = {a = true}}, {big_number = '12'}, 1e30, -2.9}",
    "return {'not enough memory', redis.call('ping'), redis.REDIS_VERSION, type(_G)}",
    "#!lua flags=no-writes\nreturn redis.pcall('del', KEYS[1])",
    "redis.call('zadd', 'z', 1.5, 'a') return redis.call('zrange', 'z', 0, -1, 'withscores')",
    "redis.setresp(3) return {redis.call('zrange', 'z', 0, -1, 'withscores'), true, redis.call('get', 'no')}",
    r"return cjson.encode{1, 0.1, 2^53, 'a/\n\127\255', {}, {a = cjson.null}, {[3] = true}, {[1.5] = 1}}",
    r"""return cjson.encode(cjson.decode('[null, {"a": [[], "\\u00e9\\ud83d\\ude00"]}, 1e3, false]'))""",
    "return {cjson.decode('null') == cjson.null, (pcall(cjson.decode, '{'))}",
    "return { (pcall(cjson.encode, {[99] = 1}))}",
    r"return cmsgpack.pack({1, -200, 2^40, 0.5, 0.1, 1e300, {}, {a = false}}, string.rep('\255', 40), nil)",
    "return {cmsgpack.unpack_limit(cmsgpack.pack(1, {'a', {2}}, 'b', 4), 2, 1)}",
    "return {struct.pack('>!4bi4Hsc2x<dl', -1, 2, 3, 'ab', 'cde', 1.5, -2), struct.size('!bdh')}",
    "return {struct.unpack('>hBc0sf', struct.pack('>bhBc0sf', 0, -5, 3, 'abc', 'd', 2), 2)}",
    "return {bit.bnot(0), bit.lshift(1, 63), bit.arshift(-256, 4), bit.rshift(-1, 4), bit.ror(1, 1)}",
    "return {bit.bxor(1, '3', 2^32 + 4), bit.rol(-2, 0), bit.bswap(1), bit.tohex(255, -4), bit.tohex(-1)}",
]


@needs_redis_server
@pytest.mark.parametrize("resp3", [False, True])
def test_scripts_get_the_same_replies(client, tmp_path_factory, resp3):
    client("HELLO", 2 + resp3)
    with real_redis(tmp_path_factory.mktemp("theirs")) as theirs:
        other = Client(theirs, resp3=resp3)
        for script in SAME:
            words: list[Word] = ["EVAL", script, 2, "a1", "a2", 3, "more"]
            ours, wanted = client(*words), other(*words)
            assert plain(ours) == plain(wanted), script
            assert type(ours) is type(wanted), script
        other.close()


def test_a_script_that_fails_keeps_what_it_had_done_as_in_redis(client: Client) -> None:
    reply = client("EVAL", "redis.call('set', KEYS[1], 1); error('no')", 1, "a")
    assert isinstance(reply, hiredis.ReplyError)
    assert client("GET", "a") == b"1"


@pytest.mark.parametrize(
    ("script", "keys", "error"),
    [
        ("local t = {} t[1] = t return t", [], "too deep"),
        ("return os.execute('true')", [], "nonexistent global variable 'os'"),
        ("return python.eval('1')", [], "nonexistent global variable 'python'"),
        ("return redis.call('eval', 'return 1', 0)", [], "not allowed from script"),
        ("return (", [], "Error compiling script"),
        ("\x1bLuaQ", [], "it is bytecode"),
    ],
)
def test_what_a_script_may_not_do_is_refused(
    client: Client, script: str, keys: list[str], error: str
) -> None:
    assert error in plain(client("EVAL", script, len(keys), *keys))
    assert client("PING") == b"PONG"


def test_scripts_are_known_by_their_sums(client: Client) -> None:
    total = client("SCRIPT", "LOAD", "return ARGV[1]")
    assert client("EVALSHA", total.upper(), 0, "x") == b"x"
    assert client("SCRIPT", "EXISTS", total, "0" * 40) == [1, 0]
    assert client("SCRIPT", "FLUSH") == b"OK"
    assert plain(client("EVALSHA", total, 0)).startswith("NOSCRIPT")


def test_no_update_of_scripts_is_lost_that_run_at_the_same_time(port: int) -> None:
    add = "redis.call('set', KEYS[1], (redis.call('get', KEYS[1]) or 0) + 1)"

    def run() -> None:
        mine = Client(port)
        for _ in range(2):
            assert mine("EVAL", add, 1, "counter") is None
        mine.close()

    threads = [threading.Thread(target=run) for _ in range(50)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    client = Client(port)
    assert client("GET", "counter") == b"100"
    client.close()


def test_scripts_are_atomic_over_undeclared_keys_in_several_ranges(client, port):
    def write():
        writer = Client(port)
        for _ in range(30):
            assert writer("EVAL", "redis.call('incr', '0') redis.call('incr', 'z')", 0) is None

    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(write) for _ in range(3)]
        while not all(each.done() for each in writers):
            assert client("EVAL", "return redis.call('get', '0') == redis.call('get', 'z')", 0) == 1
    assert client("MGET", "0", "z") == [b"90", b"90"]


def test_a_script_in_multi_sees_earlier_writes_also_in_a_large_item(client):
    client("RPUSH", "list", *range(2000))
    script = "for i = 1, 500 do redis.call('rpoplpush', 'list', '0') end return redis.call('keys', '0*')"
    commands = [
        ["MULTI"],
        ["RPUSH", "list", "last"],
        ["EVAL", script, 0],
        ["LINDEX", "0", -1],
        ["DBSIZE"],
        ["EXEC"],
    ]
    assert client.many(commands)[-1] == [2001, [b"0"], b"last", 2]
    assert client("LRANGE", "0", 0, -2) == [b"%d" % each for each in range(1501, 2000)]


@pytest.mark.parametrize(
    "excess",
    [
        "local t = {} for i = 1, 100 do t[i] = string.rep('x', 1e7) .. i end",
        "while true do redis.pcall('set', 'b', string.rep('x', 1000000)) end",
    ],
)
def test_a_script_over_a_limit_applies_nothing(client, excess):
    assert str(client("EVAL", f"redis.call('set', 'a', 1) {excess}", 0)).startswith("ERR")
    assert client("EVAL", "return redis.call('exists', 'a', 'b')", 0) == 0


def test_locks_of_redis_py_work(port: int) -> None:
    with redis.Redis(port=port) as client:
        lock, other = client.lock("lock", timeout=20), client.lock("lock", timeout=20)
        assert lock.acquire()
        assert not other.acquire(blocking=False)
        assert lock.extend(100)
        assert client.ttl("lock") > 100
        lock.release()
        assert other.acquire(blocking=False)
        with pytest.raises(redis.exceptions.LockError):
            lock.release()
