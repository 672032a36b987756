"""What a pipeline costs in the log."""

from itertools import count

import pytest
import trio

from multiraft.kv.config import RedisPort
from multiraft.kv.ranges import Ranges
from multiraft.kv.redis import port
from tests.kv.hosts import open_one, wait_ready

pytestmark = pytest.mark.slow


async def test_a_pipeline_of_sets_is_one_entry_per_range_on_a_busy_host(tmp_path, monkeypatch):
    monkeypatch.setitem(vars(port), "perf_counter", count(0, port.TURN_S / 4).__next__)
    redis = RedisPort(address="127.0.0.1:0")
    keys = [bytes([number % 16 * 16 + 1, number]) for number in range(200)]
    async with open_one(tmp_path, ranges=Ranges.even(16), redis=redis) as (served, http):
        await wait_ready(http)
        for key in keys[:16]:  # every range has a leader after this
            await served.db.put(key, b"")
        async with await trio.open_tcp_stream("127.0.0.1", int(served.redis.split(":")[1])) as stream:
            await stream.send_all(b"".join(b"*3\r\n$3\r\nSET\r\n$2\r\n%b\r\n$1\r\nv\r\n" % k for k in keys))
            replies = b""
            async for data in stream:
                if (replies := replies + data).count(b"\n") == len(keys):
                    break
        assert replies == b"+OK\r\n" * len(keys)
        # Writes of one entry share their version.
        assert len({(key[0], (await served.db.watch(key)).version) for key in keys}) == 16
