"""Commands with a small reply work on more input than one read can return. The limits are scaled down."""

from contextlib import nullcontext

import attrs
import pytest
import redis
import trio

from multiraft.kv.config import RedisPort
from multiraft.kv.redis import multi
from multiraft.kv.redis.commands import COMMANDS
from multiraft.kv.redis.workspace import Workspace
from multiraft.kv.serve import Ranges, open_kv
from multiraft.kv.types import reading
from multiraft.ranges.requests import partial_reads, previews
from tests.kv.hosts import config
from tests.ranges.hosts import until

pytestmark = pytest.mark.slow

KEYS, LIMIT = [b"%02d" % number for number in range(40)], 100_000


async def test_sort_and_scripts_read_large_inputs_in_pieces(tmp_path, monkeypatch):
    for module in (partial_reads, previews):
        monkeypatch.setattr(module, "RESULT_BYTES_MAX", LIMIT)
    monkeypatch.setattr(reading, "BYTES_MAX", LIMIT)
    async with open_kv(config(tmp_path), ranges=Ranges(KEYS[10::10])) as served:
        db = served.db
        await until(lambda: db.node.not_ready() is None)

        async def run(line, times=1):
            async def body(tx):
                workspace, (name, *words) = Workspace(tx, db.now_ms()), line.encode().split()
                return [await COMMANDS[name].plan(words, 0).run(workspace) for _ in range(times)][-1]

            return await db.transact(body)

        await db.put_many((key, (b"%d" % (int(key) % 7)).ljust(5000, b"\0")) for key in KEYS)
        names = b" ".join(KEYS).decode()
        await run(f"RPUSH list {names} 07")
        ordered = sorted([*KEYS, b"07"], key=lambda key: int(key) % 7)
        assert await run("SORT list BY * ALPHA") == ordered
        assert await run("SORT list BY * ALPHA LIMIT 1 7") == ordered[1:8]
        assert await run("SORT list BY * ALPHA DESC LIMIT 0 2") == [b"06", b"13"]
        assert await run("SORT list BY * LIMIT 0 4") == [b"00", b"07", b"07", b"14"]
        assert await run("SORT list GET *") == reading.TOO_LARGE
        assert await run(f"EXISTS {names}", times=16) == len(KEYS)  # then the items are worth a copy


@pytest.mark.parametrize("writes", [False, True])
async def test_a_multi_may_read_more_than_it_replies(tmp_path, monkeypatch, writes):
    for module in (partial_reads, previews):
        monkeypatch.setattr(module, "RESULT_BYTES_MAX", LIMIT)
    monkeypatch.setattr(multi, "REPLY_BYTES_MAX", LIMIT)

    def run(client, *words, pipeline=None):
        pipeline = pipeline or client.pipeline()
        for key in KEYS:
            pipeline.execute_command(words[0], key, *words[1:])
        return pipeline.incr("count").execute()[:-1] if writes else pipeline.execute()

    async def after_a_write(*arguments, run_transaction=multi._run_transaction):
        """Another client writes between the batch that was too large and its second run."""
        await served.db.put(b"written", b"")
        return await run_transaction(*arguments)

    def check(client):
        for key in KEYS:
            client.hset(key, "photo", bytes(5000))
        assert run(client, "HEXISTS", "photo") == [True] * len(KEYS)
        assert run(client, "HSTRLEN", "photo") == [5000] * len(KEYS)
        assert run(client, "HKEYS") == [[b"photo"]] * len(KEYS)
        with pytest.raises(redis.ResponseError):
            run(client, "HGET", "photo")
        assert client.get("count") == (b"3" if writes else None)
        monkeypatch.setattr(multi, "_run_transaction", after_a_write)
        for key in ("written", "left alone"):
            with client.pipeline() as pipeline:
                pipeline.watch(key)
                pipeline.multi()
                with pytest.raises(redis.WatchError) if key == "written" else nullcontext():
                    run(client, "HEXISTS", "photo", pipeline=pipeline)
        assert client.get("count") == (b"4" if writes else None)

    port = RedisPort(address="127.0.0.1:0")
    host = attrs.evolve(config(tmp_path), max_proposal_bytes=20_000)  # so that results do not fit the log
    async with open_kv(host, ranges=Ranges(KEYS[10::10]), redis=port) as served:
        await until(lambda: served.db.node.not_ready() is None)
        with redis.Redis.from_url(f"redis://{served.redis}") as client:
            await trio.to_thread.run_sync(check, client)
