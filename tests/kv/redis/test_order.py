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


def leads_first_range(host):
    groups = httpx.get(f"{host.url}/admin/groups").json()["groups"]
    return any(each["role"] == "leader" and (each["keys"] or {}).get("start") == "" for each in groups)


def test_writes_in_the_socket_of_a_frozen_leader_end_with_their_client(hosts):
    key, first = KEYS[0] + b"frozen", Client(hosts[0].redis_port)
    until(lambda: first("SET", key, 0) == b"OK")
    time.sleep(2.5)  # a freeze right after another counts as a slow host
    own = next(host for host in hosts if not leads_first_range(host))
    impatient, patient = [Client(own.redis_port) for _ in range(2)], Client(own.redis_port)
    others = [host for host in hosts if host is not own]
    for host in others:
        os.kill(host.child.pid, signal.SIGSTOP)
    try:
        impatient[0].send(packed(["INCR", key]))
        impatient[1].send(packed(["SET", key + b"set", 1]))
        patient.send(packed(["INCR", key + b"patient"]))
        time.sleep(3)
        for client in impatient:
            client.close()
        time.sleep(0.3)
    finally:
        for host in others:
            os.kill(host.child.pid, signal.SIGCONT)
    assert patient.receive() == 1
    assert patient("MGET", key, key + b"set") == [b"0", None]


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
