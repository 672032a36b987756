"""A short request cannot make a host collect results without limit."""

import tracemalloc
from contextlib import closing

import pytest
import trio

from multiraft.kv.config import RedisPort
from multiraft.ranges.machine.execution import RESULT_BYTES_MAX
from tests.kv.hosts import open_one, wait_ready
from tests.kv.redis.servers import Client

MGET, HMGET = ["MGET", *["a"] * 500], ["HMGET", "b", *["field"] * 500]


@pytest.mark.slow
async def test_results_are_capped_and_the_transaction_is_not_applied(tmp_path):
    def run(client):
        value = bytes(1_000_000)
        stored = client.many([["SET", "a", value], ["SET", "z", value], ["HSET", "b", "field", value]])
        assert stored == [b"OK", b"OK", 1]
        for read in (MGET, HMGET, ["MGET", *["a", "z"] * 40]):
            assert "exceeds 64 MiB" in str(client(*read))
        for commands in ([MGET], [HMGET[:4]] * 200, [["GETEX", "a", "PERSIST"]] * 200):
            replies = client.many([["MULTI"], ["INCR", "c"], *commands, ["INCR", "c"], ["EXEC"]])
            assert str(replies[-1]).startswith("ERR the result exceeds 64 MiB")
        assert client("MGET", "a", "a", "c") == [value, value, None]

    async with open_one(tmp_path, redis=RedisPort(address="127.0.0.1:0")) as (served, http):
        await wait_ready(http)
        with closing(Client(int(served.redis.rpartition(":")[2]))) as client:
            tracemalloc.start()
            try:
                await trio.to_thread.run_sync(run, client)
                assert tracemalloc.get_traced_memory()[1] < 2.5 * RESULT_BYTES_MAX
            finally:
                tracemalloc.stop()
