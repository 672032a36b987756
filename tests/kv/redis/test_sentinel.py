"""Sentinel clients fail over when their own host dies, or loses the others."""

import signal
import subprocess
import sys
from contextlib import AsyncExitStack, suppress
from operator import itemgetter

import pytest
import redis
import trio
from redis.sentinel import MasterNotFoundError, Sentinel

from multiraft.kv.config import RedisPort, members_of
from multiraft.kv.redis import sentinel as sentinel_module
from multiraft.kv.serve import open_kv
from multiraft.storage.reserve import Reserve
from tests.kv.hosts import three_hosts as three_configs
from tests.kv.redis.servers import Client, packed, three_hosts, until

pytestmark = pytest.mark.slow

WORKER = """
import os, sys
from celery import Celery

app = Celery("jobs", broker=os.environ["STORE"], backend=os.environ["STORE"])
app.conf.broker_transport_options = app.conf.result_backend_transport_options = {"master_name": "multiraft"}

@app.task(name="double")
def double(number):
    return 2 * number

if __name__ == "__main__":
    for line in sys.stdin:
        print(double.delay(int(line)).get(timeout=120), flush=True)
"""


def master_port(host):
    found = Client(host.redis_port)("SENTINEL", "get-master-addr-by-name", "any")
    return found and int(found[1])


@pytest.mark.waits
def test_redis_py_and_celery_leave_a_killed_host(tmp_path):
    (tmp_path / "jobs.py").write_text(WORKER)
    with three_hosts(tmp_path) as hosts:
        first, second, third = hosts
        until(lambda: all(master_port(each) == each.redis_port for each in hosts))
        sentinel = Sentinel(
            [("127.0.0.1", each.redis_port) for each in hosts], 2, socket_timeout=30, retry=None
        )
        until(
            lambda: (
                {each["port"] for each in sentinel.sentinels[0].sentinel_sentinels("mymaster")}
                == {second.redis_port, third.redis_port}
            )
        )
        master = sentinel.master_for("mymaster")
        master.set("before", 1)

        def read():
            with suppress(redis.RedisError):
                return master.get("before")

        store = ";".join(f"sentinel://127.0.0.1:{each.redis_port}" for each in hosts)
        command = [sys.executable, "-m", "celery", "--app", "jobs", "worker", "--concurrency", "1"]
        with subprocess.Popen(command, cwd=tmp_path, env={"STORE": store}) as worker:
            try:
                with subprocess.Popen(
                    [sys.executable, "jobs.py"],
                    cwd=tmp_path,
                    env={"STORE": store},
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    bufsize=0,
                ) as producer:
                    producer.stdin.write(b"1\n")
                    assert producer.stdout.readline() == b"2\n"
                    first.signal(signal.SIGKILL)
                    assert until(read) == b"1"
                    producer.stdin.write(b"21\n")
                    assert producer.stdout.readline() == b"42\n"
            finally:
                worker.terminate()
        assert sentinel.slave_for("multiraft").get("before") == b"1"

        stranded = Client(second.redis_port, timeout=60)
        third.signal(signal.SIGKILL)
        with pytest.raises(EOFError):
            stranded.receive()
        assert master_port(second) is None
        with pytest.raises(MasterNotFoundError):
            Sentinel([("127.0.0.1", second.redis_port)]).discover_master("mymaster")


async def test_a_host_that_is_not_ready_names_another(tmp_path):
    configs = three_configs(tmp_path)
    members = members_of(each.listen for each in configs)
    ports = RedisPort(address="0.0.0.0:0"), None, RedisPort(address="127.0.0.1:0", advertise="c.example:6379")
    async with AsyncExitStack() as stack:
        served = [
            await stack.enter_async_context(open_kv(config, members=members, redis=port))
            for config, port in zip(configs, ports, strict=True)
        ]
        port = int(served[0].redis.rpartition(":")[2])

        def names(*expected):
            client = Client(port, resp3=True)
            until(
                lambda: (
                    itemgetter(b"ip", b"port", b"flags")(client("SENTINEL", "MASTER", "x"))
                    == (*expected, b"master")
                )
            )
            assert client("ROLE") == [b"master", 0, []]

        await trio.to_thread.run_sync(names, b"127.0.0.1", b"%d" % port)
        served[0].host.dismissed = "it was removed"
        await trio.to_thread.run_sync(names, b"c.example", b"6379")


@pytest.mark.timing
async def test_clients_leave_a_full_host_once_and_only_for_a_better_one(tmp_path, monkeypatch):
    """The first two hosts are one machine. Only the first is asked, and only the second has the clients."""
    configs, full = three_configs(tmp_path), set()
    members, machine = members_of(each.listen for each in configs), [each.listen for each in configs[:2]]
    monkeypatch.setattr(Reserve, "free", lambda own: 60 << 20 if str(own._folder) in full else 1 << 40)
    monkeypatch.setattr(sentinel_module, "CUT_OFF_S", 1)

    def scenario():
        def named():
            with suppress(EOFError, ConnectionError):
                return Client(ports[0])("SENTINEL", "get-master-addr-by-name", "any")

        def names(port):
            until(lambda: named() == [b"store.example", port])

        def fill(*places):
            full.update(configs[at].data_dir for at in places)
            full.intersection_update(configs[at].data_dir for at in places)
            until(lambda: [at for at, each in enumerate(served) if each.host.disk_full] == [*places])

        until(lambda: not any(trio.from_thread.run(each.host.not_ready) for each in served))
        names(b"1")
        subscriber, blocked = Client(ports[1]), Client(ports[1])
        assert subscriber("SUBSCRIBE", "news")
        blocked.send(packed(["BLPOP", "jobs", 0]))
        fill(1)
        names(b"2")
        for each in (subscriber, blocked):
            with pytest.raises(EOFError):
                each.receive()

        returned = Client(ports[1])
        assert returned("DEL", "key") == 0
        fill(1, 2)
        fill(0, 1, 2)
        names(b"1")
        assert returned.many([("GET", "key"), ("DEL", "key")]) == [None, 0]
        fill(0, 1)
        with pytest.raises(EOFError):
            returned.receive()

    async with AsyncExitStack() as stack:
        served = [
            await stack.enter_async_context(
                open_kv(
                    config,
                    members=members,
                    redis=RedisPort(address="127.0.0.1:0", advertise=f"store.example:{port}"),
                    siblings=machine if port == 1 else (),
                )
            )
            for config, port in zip(configs, (1, 1, 2), strict=True)
        ]
        ports = [int(each.redis.rpartition(":")[2]) for each in served]
        await trio.to_thread.run_sync(scenario)
