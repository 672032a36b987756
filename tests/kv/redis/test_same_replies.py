"""Random sequences of commands get the replies that Debian's redis-server gives."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import hiredis
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tests.kv.redis.servers import Client, Word, needs_redis_server, one_host, plain, real_redis

pytestmark = [needs_redis_server, pytest.mark.slow]

KEYS = [b"a", b"b", b"k\0\xff", b"zzz"]
UNORDERED = {"HGETALL", "HKEYS", "HVALS", "KEYS", "SCAN", "HSCAN"}
FAR = 4_000_000_000
"""A second long after this test."""


def flattened(lists: list[Any]) -> list[Word]:
    return [word for each in lists for word in each]


keys = st.sampled_from(KEYS)
numbers = st.sampled_from([0, 1, -1, 5, -7, 10, 2**63 - 1, -(2**63), 2**63, "01", "+1", "1.5", " 1", "", "x"])
floats = st.sampled_from(["0.1", "1e3", "-2.25", "3", "1e-7", "inf", "x", "", "5e290", ".5", "10000000.1"])
values = st.sampled_from(
    [b"", b"1", b"-12", b"hello", b"\r\n\0\xff", b"9223372036854775807", b"3.0", b"x" * 300]
)
fields = st.sampled_from([b"f", b"g", b"h\0", b""])
offsets = st.sampled_from([0, 1, 3, 17, -1, -3, -100, 100, "x"])
moments = st.sampled_from([100, FAR, 0, -5, 2**62, "x"])
conditions = st.sampled_from(
    [[], ["NX"], ["XX"], ["GT"], ["LT"], ["XX", "GT"], ["NX", "XX"], ["GT", "LT"], ["Q"]]
)
set_options = st.lists(
    st.sampled_from(
        [["NX"], ["XX"], ["GET"], ["KEEPTTL"], ["EX", 100], ["PX", 100_000], ["EXAT", FAR], ["ex", 0]]
    ),
    max_size=3,
).map(flattened)


def command(name: str, *words: st.SearchStrategy[Any]) -> st.SearchStrategy[list[Word]]:
    """A command whose words may be lists of words."""

    def flat(found: tuple[Any, ...]) -> list[Word]:
        return [name, *(each for word in found for each in (word if isinstance(word, list) else [word]))]

    return st.tuples(*words).map(flat)


def some(words: st.SearchStrategy[Any], least: int = 1, most: int = 4) -> st.SearchStrategy[Any]:
    return st.lists(words, min_size=least, max_size=most)


pairs = some(st.tuples(fields, values)).map(lambda found: [each for pair in found for each in pair])
key_pairs = some(st.tuples(keys, values)).map(lambda found: [each for pair in found for each in pair])

strings = st.one_of(
    command("GET", keys),
    command("SET", keys, values),
    command("SET", keys, values, set_options),
    command("SETNX", keys, values),
    command("SETEX", keys, moments, values),
    command("PSETEX", keys, st.sampled_from([100_000, FAR, 0, -5, "x"]), values),
    command("GETSET", keys, values),
    command("GETDEL", keys),
    command(
        "GETEX", keys, st.sampled_from([[], ["PERSIST"], ["EX", 100], ["PXAT", FAR * 1000], ["EX"], ["Q", 1]])
    ),
    command("MGET", some(keys)),
    command("MSET", key_pairs),
    command("INCR", keys),
    command("DECR", keys),
    command("INCRBY", keys, numbers),
    command("DECRBY", keys, numbers),
    command("INCRBYFLOAT", keys, floats),
    command("APPEND", keys, values),
    command("STRLEN", keys),
    command("GETRANGE", keys, offsets, offsets),
    command("SETRANGE", keys, offsets, values),
)
general = st.one_of(
    command("DEL", some(keys)),
    command("UNLINK", some(keys)),
    command("EXISTS", some(keys)),
    command("TOUCH", some(keys)),
    command("TYPE", keys),
    command("EXPIRE", keys, moments, conditions),
    command("PEXPIRE", keys, st.sampled_from([100_000, FAR, -5]), conditions),
    command("EXPIREAT", keys, moments, conditions),
    command("PEXPIREAT", keys, st.sampled_from([FAR * 1000, 5, -5]), conditions),
    command("TTL", keys),
    command("EXPIRETIME", keys),
    command("PERSIST", keys),
    command("KEYS", st.sampled_from([b"*", b"?", b"[a-b]", b"[^a]", b"z*z", b"\\a", b"", b"[", b"*\xff"])),
    command("DBSIZE"),
    command("FLUSHDB"),
    command("FLUSHALL", st.sampled_from(["async", "SYNC", "x"])),
    command(
        "SCAN",
        st.sampled_from([0, "x"]),
        st.sampled_from([[], ["COUNT", 1000, "MATCH", "[ab]"], ["COUNT", 0]]),
    ),
)
hashes = st.one_of(
    command("HSET", keys, pairs),
    command("HMSET", keys, pairs),
    command("HSETNX", keys, fields, values),
    command("HGET", keys, fields),
    command("HMGET", keys, some(fields)),
    command("HGETALL", keys),
    command("HDEL", keys, some(fields)),
    command("HLEN", keys),
    command("HSTRLEN", keys, fields),
    command("HEXISTS", keys, fields),
    command("HINCRBY", keys, fields, numbers),
    command("HKEYS", keys),
    command("HVALS", keys),
    command(
        "HSCAN", keys, st.sampled_from([0, "x"]), st.sampled_from([[], ["MATCH", "f*"], ["COUNT", 1000]])
    ),
)
others = st.one_of(
    command("PING"),
    command("PING", values),
    command("ECHO", values),
    command("SELECT", st.just(0)),  # after a refused one, only Redis continues in database 0
    command(
        "GET",
    ),
    command("HSET", keys, fields),
    command("MSET", keys),
    command("NONSENSE", st.sampled_from(["", "a word"])),
    command("DISCARD"),
    command("EXEC"),
)
plain_commands = st.one_of(strings, strings, general, hashes, others)


@pytest.fixture(scope="module")
def ports(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[tuple[int, int]]:
    """Theirs and ours; the parameter is how many groups ours has."""
    folder = tmp_path_factory.mktemp("redis")
    options = ["--groups", str(request.param), f"--redis-split-transactions={request.param > 1}"]
    with real_redis(folder) as theirs, one_host(folder, *options) as ours:
        yield theirs, ours


def same(name: str, one: Any, other: Any) -> bool:
    if name in {"TTL", "EXPIRETIME"} and isinstance(one, int) and isinstance(other, int):
        return abs(one - other) <= 2  # they are asked one after the other
    return bool(comparable(name, one) == comparable(name, other))


def comparable(name: str, reply: Any) -> Any:
    if isinstance(reply, hiredis.ReplyError):
        return "error", plain(reply)
    if name in UNORDERED and isinstance(reply, list):
        if name in {"SCAN", "HSCAN"}:
            cursor, found = reply
            return cursor, sorted(found)
        return sorted(reply)
    return reply


@pytest.mark.parametrize("ports", [16], indirect=True)
@pytest.mark.parametrize("resp3", [False, True])
@given(commands=st.lists(plain_commands, min_size=1, max_size=25))
@settings(
    max_examples=120,
    deadline=None,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
def test_a_pipeline_gets_the_same_replies(
    ports: tuple[int, int], resp3: bool, commands: list[list[Word]]
) -> None:
    check(ports, resp3, commands)


@pytest.mark.parametrize("ports", [1], indirect=True)  # whose keys a transaction may have, whatever they are
@pytest.mark.parametrize("resp3", [False, True])
@given(
    before=st.lists(plain_commands, max_size=5),
    watched=st.lists(st.just(b"a"), max_size=1),
    between=st.lists(
        st.one_of(command("SET", st.just(b"a"), values), command("GET", st.just(b"a"))), max_size=1
    ),
    commands=st.lists(st.one_of(strings, hashes, others), max_size=8),
)
@settings(
    max_examples=60,
    deadline=None,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
def test_a_transaction_gets_the_same_replies(
    ports: tuple[int, int],
    resp3: bool,
    before: list[list[Word]],
    watched: list[bytes],
    between: list[list[Word]],
    commands: list[list[Word]],
) -> None:
    ends = {"EXEC", "DISCARD"}
    inside = [words for words in commands if words[0] not in ends]
    watching: list[list[Word]] = [["WATCH", *watched]] if watched else []
    check(ports, resp3, [*before, *watching, *between, ["MULTI"], *inside, ["EXEC"]], inside)


@pytest.mark.parametrize("ports", [16], indirect=True)
@given(commands=st.lists(st.one_of(strings, hashes, others), max_size=12))
@settings(
    max_examples=60,
    deadline=None,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
def test_a_transaction_over_several_groups_gets_the_same_replies(
    ports: tuple[int, int], commands: list[list[Word]]
) -> None:
    """Where the host is told that it may divide them."""
    inside = [words for words in commands if words[0] not in {"EXEC", "DISCARD"}]
    check(ports, False, [["MULTI"], *inside, ["EXEC"]], inside)


def untied(number: int, words: list[Word]) -> list[Word]:
    """GT with the duration that a key already has would depend on whether a millisecond has passed."""
    if words[0] in ("EXPIRE", "PEXPIRE") and "GT" in words and words[2] in (100, 100_000, FAR):
        return [*words[:2], words[2] + number * (30 if words[0] == "EXPIRE" else 30_000), *words[3:]]
    return words


def check(
    ports: tuple[int, int], resp3: bool, commands: list[list[Word]], inside: list[list[Word]] | None = None
) -> None:
    """`inside`: the commands that the last one, EXEC, answers."""
    commands = [untied(number, words) for number, words in enumerate(commands)]
    ends: list[list[Word]] = [[name, key] for name in ("GET", "HGETALL") for key in KEYS]
    theirs, ours = (replies_of(port, resp3, [*commands, *ends]) for port in ports)
    for words, their, our in zip([*commands, *ends], theirs, ours, strict=True):
        if words[0] == "EXEC" and inside is not None and isinstance(their, list) and isinstance(our, list):
            for each, its, mine in zip(inside, their, our, strict=True):
                assert same(str(each[0]), mine, its), (each, its, mine)
        else:
            assert same(str(words[0]), our, their), (words, their, our)


def replies_of(port: int, resp3: bool, commands: list[list[Word]]) -> list[Any]:
    client = Client(port, resp3=resp3)
    try:
        client("DEL", *KEYS)
        return client.many(commands)
    finally:
        client.close()
