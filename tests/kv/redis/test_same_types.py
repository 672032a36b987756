"""Every data type answers as redis-server does, over sockets and with keys in several ranges."""

from contextlib import closing

import pytest

from tests.kv.redis.generated import assert_same, sequence
from tests.kv.redis.servers import Client, needs_redis_server, one_host, packed, real_redis

pytestmark = [needs_redis_server, pytest.mark.slow]


@pytest.fixture(scope="module")
def ports(tmp_path_factory):
    folder = tmp_path_factory.mktemp("redis")
    with real_redis(folder) as theirs, one_host(folder, "--groups", "16") as ours:
        yield theirs, ours


def replies(port, commands, resp3=False):
    with closing(Client(port, resp3=resp3)) as client:
        return client.many([["FLUSHALL"], *commands])[1:]


@pytest.mark.parametrize("seed", range(10))
def test_a_pipeline(ports, seed):
    commands = sequence(seed, 500)
    assert_same(commands, *(replies(port, commands, seed % 2) for port in ports))


@pytest.mark.parametrize("seed", range(100, 110))
def test_a_transaction(ports, seed):
    commands = sequence(seed, 150, blocking=True)[1:]
    wrapped = [*sequence(seed + 100, 50), ["MULTI"], *commands, ["EXEC"]]
    assert_same(commands, *(replies(port, wrapped, seed % 2)[-1] for port in ports))


@pytest.mark.parametrize("resp3", [False, True])
def test_sets_doubles_and_nils_are_encoded_alike(ports, resp3):
    """A client library hides these differences, so compare the bytes."""
    commands = """FLUSHALL; LPOP l; LPOP l 1; LMPOP 1 l LEFT; ZMPOP 2 z y MIN; BLPOP l 0.01;
        BRPOPLPUSH l m 0.01; SPOP s 1; SADD s 3 1 2; SMEMBERS s; SINTER s s; ZADD z 0.1 a inf b 3 c;
        ZSCORE z b; ZMSCORE z a x; ZRANGE z 0 -1 WITHSCORES; ZPOPMIN z; ZPOPMIN z 1; BZMPOP 0 1 z MAX;
        ZADD z XX INCR 1 a; MULTI; BLPOP l 0; BRPOPLPUSH l m 0; EXEC; QUIT"""

    def raw(port):
        with closing(Client(port, resp3=resp3)) as client, client.socket.makefile("rb") as stream:
            client.send(b"".join(packed(each.split()) for each in commands.split(";")))
            return stream.readlines()

    assert raw(ports[1]) == raw(ports[0])


def test_results_larger_than_a_proposal(ports):
    commands = [["SETBIT", "text", 20_000_000, 1]]
    for start in range(0, 1500, 100):
        members = [b"%01000d" % n for n in range(start, start + 100)]
        scored = [word for member in members for word in (int(member) % 7, member)]
        commands += [["RPUSH", "list", *members], ["SADD", "set", *members], ["ZADD", "zset", *scored]]
    steps = """EXPIREAT list 4000000000; RENAME list List; EXPIRETIME List; LRANGE List 0 -1; EXISTS list;
        BITOP NOT Text text; COPY Text text REPLACE; BITCOUNT text; SUNIONSTORE Set set; SMEMBERS Set;
        ZINTERSTORE Zset 2 set zset; RENAME Zset zset; ZRANGE zset 0 -1 WITHSCORES;
        SORT set DESC STORE List; LRANGE List 0 -1"""
    commands += [each.split() for each in steps.split(";")]
    assert_same(commands, *(replies(port, commands) for port in ports))


def test_a_result_larger_than_a_transaction_is_refused_and_changes_nothing(ports):
    fill = [["RPUSH", "list", b"%0500000d" % n] for n in range(20)]
    steps = "SET List old; RENAME list List; SORT list ALPHA STORE List; GET List; LLEN list"
    *_, renamed, stored, old, length = replies(ports[1], fill + [each.split() for each in steps.split(";")])
    assert str(renamed).startswith("ERR a key that takes more than 8 MiB")
    assert str(stored).startswith("ERR")
    assert (old, length) == (b"old", 20)
