"""redis-py, as its users use it, works unchanged."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
import redis

from tests.kv.redis.servers import one_host

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    with one_host(tmp_path_factory.mktemp("redis-py"), "--groups", "16") as port:
        yield port


@pytest.fixture(params=[2, 3])
def client(port: int, request: pytest.FixtureRequest) -> Iterator[redis.Redis]:
    url = f"redis://127.0.0.1:{port}/0?protocol={request.param}"
    with redis.Redis.from_url(url, decode_responses=True) as client:
        client.delete(*(client.keys() or ["x"]))
        yield client


def test_values_counters_and_hashes(client: redis.Redis) -> None:
    assert client.set("a", "1", ex=100)
    assert client.ttl("a") == 100
    assert client.incr("a", 2) == 3
    assert client.set("a", "x", nx=True) is None
    assert client.getset("a", "y") == "3"
    assert client.hset("h", mapping={"f": 1, "g": 2}) == 2
    assert client.hgetall("h") == {"f": "1", "g": "2"}
    assert client.mset({"b": 1, "c": 2})
    assert client.mget("a", "b", "c", "d") == ["y", "1", "2", None]
    assert client.type("h") == "hash"
    with pytest.raises(redis.ResponseError, match="WRONGTYPE"):
        client.get("h")
    assert client.info()["redis_version"]
    assert client.config_get("save") == {"save": ""}
    assert client.dbsize() == 4


def test_all_keys_are_iterated_over(client: redis.Redis) -> None:
    wanted = {f"{chr(97 + i % 26)}{i}" for i in range(300)}
    with client.pipeline(transaction=False) as pipe:
        for name in wanted:
            pipe.set(name, 1)
        assert pipe.execute() == [True] * 300
    assert sorted(client.scan_iter()) == sorted(wanted)
    assert sorted(client.scan_iter(match="b*")) == sorted(name for name in wanted if name[0] == "b")
    client.hset("h", mapping={f"f{i}": i for i in range(500)})
    assert len(dict(client.hscan_iter("h"))) == 500


def test_a_pipeline_is_a_transaction_by_default(client: redis.Redis) -> None:
    with client.pipeline() as pipe:
        pipe.set("account:1", 5)
        pipe.incr("account:1")
        pipe.hset("account:2", "f", "1")
        assert pipe.execute() == [True, 6, 1]
    with client.pipeline() as pipe:
        pipe.set("a", 1)
        pipe.set("z", 1)
        assert all(pipe.execute())
    assert client.exists("a", "z") == 2


def test_a_pipeline_over_several_groups_works_where_the_host_may_divide_it(tmp_path: Path) -> None:
    """As Django's `cache.set_many` sends it."""
    options = ["--groups", "16", "--redis-split-transactions=true"]
    with one_host(tmp_path, *options) as port, redis.Redis(port=port) as client:
        with client.pipeline() as pipe:
            pipe.mset({"a": 1, "z": 2})
            pipe.expire("a", 100)
            pipe.expire("z", 100)
            pipe.hget("a", "f")
            pipe.get("z")
            *done, wrong, last = pipe.execute(raise_on_error=False)
        assert (done, last) == ([True, True, True], b"2")
        assert isinstance(wrong, redis.ResponseError)
        with client.pipeline() as pipe:
            pipe.watch("a")
            pipe.multi()
            pipe.set("z", 3)
            assert all(pipe.execute())
        assert client.get("z") == b"3"


def test_loops_that_watch_a_key_lose_no_update(client: redis.Redis, port: int) -> None:
    client.set("counter", 0)

    def add() -> None:
        with redis.Redis(port=port) as mine:
            for _ in range(20):
                mine.transaction(lambda pipe: increment(pipe), "counter")

    def increment(pipe: redis.client.Pipeline) -> None:
        value = int(pipe.get("counter"))  # type: ignore[arg-type]
        pipe.multi()
        pipe.set("counter", value + 1)

    threads = [threading.Thread(target=add) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert client.get("counter") == "80"
