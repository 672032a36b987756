"""Redis' order and atomicity however the keys are split, and no write for a client that has given up."""

import os
import signal
import socket
import threading
import time

import hiredis
import httpx
import pytest

from tests.kv.redis.servers import Client, one_host, packed, three_hosts, until

pytestmark = pytest.mark.slow
KEYS = [bytes([byte]) + b"k" for byte in (0x10, 0x50, 0x90, 0xD0)]
"""One in each of four ranges."""


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    with three_hosts(tmp_path_factory.mktemp("hosts"), "--groups", "4") as started:
        yield started


def test_pipelines_of_writes_and_of_reads_keep_their_order_across_ranges(hosts):
    def write():
        writer = Client(hosts[0].redis_port)
        for number in range(1, 61):
            filler = [["SET", KEYS[0] + b"%d" % each, bytes(40_000)] for each in range(5)]
            writer.many([*filler, *(["SET", key, number] for key in KEYS)])

    reader, seen = Client(hosts[1].redis_port), []
    (writing := threading.Thread(target=write)).start()
    while writing.is_alive():
        seen.append([int(each or 0) for each in reader.many([["GET", key] for key in reversed(KEYS)])])
    assert seen == [sorted(each) for each in seen]
    assert reader("MGET", *KEYS) == [b"60"] * 4


def test_a_command_that_is_refused_fails_no_other_of_its_pipeline(hosts):
    commands = [["SET", key + b"refused", bytes(2 << 20) if key is KEYS[2] else b"v"] for key in KEYS]
    replies = Client(hosts[0].redis_port).many([*commands, *(["GET", each[1]] for each in commands)])
    assert isinstance(replies.pop(2), hiredis.ReplyError)
    assert replies == [b"OK"] * 3 + [b"v", b"v", None, b"v"]


@pytest.mark.parametrize("name", ["MSET", "MGET", "DEL"])
def test_a_command_beyond_a_transaction_is_refused(tmp_path, name):
    with one_host(tmp_path) as port:
        assert (client := Client(port))("SET", 0, "old") == b"OK"
        assert "at most 10000 keys" in str(client(name, *range(24_000)))
        assert (client("DBSIZE"), client("GET", 0)) == (1, b"old")


def test_writes_that_wait_for_a_leader_end_with_their_client(hosts):
    def incr(at, key):
        return ["INCR", KEYS[at] + key]

    port = hosts[0].redis_port
    pipelines = [
        [incr(0, b"lone")],
        [incr(0, b"piped"), incr(0, b"piped"), incr(1, b"piped"), incr(2, b"piped")],
        [["MULTI"], incr(1, b"multi"), incr(2, b"multi"), ["EXEC"]],
        [["MULTI"], incr(1, b"held"), ["EXEC"], ["PING"]],
        [incr(3, b"many")] * 300,
    ]
    for host in hosts[1:]:
        os.kill(host.child.pid, signal.SIGSTOP)
    try:
        until(
            lambda: all(
                each["leader"] is None for each in httpx.get(f"{hosts[0].url}/admin/groups").json()["groups"]
            )
        )
        impatient = [Client(port) for _ in pipelines]
        for client, commands in zip(impatient, pipelines, strict=True):
            client.send(b"".join(map(packed, commands)))
        patient, hasty = Client(port), Client(port)
        patient.send(packed(incr(0, b"patient")))
        hasty.send(packed(incr(0, b"hasty")))
        hasty.socket.shutdown(socket.SHUT_WR)
        time.sleep(1.5)
        for client in impatient:
            client.close()
        time.sleep(0.5)
    finally:
        for host in hosts[1:]:
            os.kill(host.child.pid, signal.SIGCONT)
    assert patient.receive() == 1
    keys = [each[1] for commands in pipelines for each in commands if each[0] == "INCR"]
    until(lambda: patient("GET", KEYS[0] + b"hasty") == b"1")
    assert until(lambda: isinstance(found := patient("MGET", *keys), list) and found) == [None] * len(keys)


def test_a_client_that_ends_its_side_at_once_may_read_late(hosts):
    client = Client(hosts[0].redis_port)
    assert client("SET", "large", bytes(900_000)) == b"OK"
    client.send(packed(["GET", "large"]) * 40 + packed(["SET", "done", 1]))
    client.socket.shutdown(socket.SHUT_WR)
    time.sleep(3)
    assert [len(client.receive()) for _ in range(41)] == [900_000] * 40 + [2]


def test_a_long_pipeline_across_ranges_counts_each_command_once(hosts):
    replies = Client(hosts[0].redis_port).many([["INCR", key + b"long"] for key in KEYS] * 2500)
    assert replies == [number for number in range(1, 2501) for _ in KEYS]
