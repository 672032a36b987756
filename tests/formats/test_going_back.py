"""Until all hosts run this version, each can return to the last release, on the same data directory.

A change that stores something new fails here, unless it waits until no host is older.
"""

import json
import os
import re
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path

import httpx
import pytest
import redis

from multiraft.cli.ports import free_ports
from tests.cli.helpers import multiraft
from tests.formats import going_back_host
from tests.formats.going_back_host import BUDGET, KINDS, OnDemand, kind_of
from tests.formats.test_releases import LATEST
from tests.formats.test_rolling import eventually, source  # noqa: F401 - a fixture
from tests.processes.children import Executed
from tests.processes.launcher import serve_hosts
from tests.served.hosts import until, wait_ready
from tests.tiers import variants

pytestmark = [pytest.mark.slow, pytest.mark.timing, pytest.mark.timeout(600)]

GROUPS = [*range(1, 4 * len(KINDS) + 1)]
"""Each kind of machine with a leader of either version, and with either kind of last entry."""
LED_BY_NEW, LED_BY_OLD = GROUPS[: len(GROUPS) // 2], GROUPS[len(GROUPS) // 2 :]
END_WITH_OWN_ENTRY = [*LED_BY_NEW[: len(KINDS)], *LED_BY_OLD[: len(KINDS)]]
BUSY = 100
IN_CI = ["it is killed at once", "the old host was down"]


@pytest.fixture
def release():
    return LATEST


@pytest.fixture
def old(source):  # noqa: F811
    """The environment of a process of the last release."""
    return {"MULTIRAFT_BUILD": "python", "PYTHONPATH": str(source)}


class LibraryHost:
    """A process of going_back_host.py."""

    def __init__(self, data_dir, port):
        self.address, self._data_dir, self._child = f"127.0.0.1:{port}", data_dir, None

    def start(self, env=None):
        theirs, ours = os.pipe()
        command = [sys.executable, going_back_host.__file__, self._data_dir, self.address]
        log = self._data_dir.with_suffix(".log")
        self._child = Executed(command, log, env, stdin=theirs, stdout=subprocess.PIPE)
        os.close(theirs)
        self._input = open(ours, "wb", buffering=0)  # noqa: SIM115 - until it stops
        assert env is None or Path(self.ask("source")).is_relative_to(env["PYTHONPATH"])

    def ask(self, method, *arguments):
        self._input.write(json.dumps([method, arguments]).encode() + b"\n")
        answer = json.loads(self._child.stdout.readline() or "{}")
        assert "result" in answer, (answer, self._child.said(20))
        return answer["result"]

    def stop(self):
        self._input.close()
        assert self._child.wait() == 0, self._child.said(20)

    def close(self):
        """SIGKILL."""
        if self._child is not None:
            self._child.kill()
            self._input.close()


def write_until(condition, host):
    """Keep the log's budget at work."""
    until(lambda: host.ask("write", [BUSY], BUDGET // 4) or condition())


def outrun(lagging, new, old):
    """Stop `lagging`, and write until both others have dropped entries that it lacks in every group."""
    old.ask("lead", [each for each in GROUPS if (each in LED_BY_OLD) != (each in END_WITH_OWN_ENTRY)])
    new.ask("lead", [each for each in GROUPS if (each in LED_BY_NEW) != (each in END_WITH_OWN_ENTRY)])
    lagging.stop()
    new.ask("write", GROUPS, BUDGET // 4)
    missed = [index for index, _ in new.ask("states", GROUPS)]
    new.ask("write", GROUPS, 10)
    new.ask("lead", LED_BY_NEW)  # a new leader begins with an entry of Raft's own
    old.ask("lead", LED_BY_OLD)

    def is_out_of_reach():
        replicas = [zip(host.ask("replicas", GROUPS), missed, strict=True) for host in (new, old)]
        return all(replica["first_index"] > index for each in replicas for replica, index in each)

    write_until(is_out_of_reach, new)
    for host in (new, old):
        host.ask("snapshot", [each for each in END_WITH_OWN_ENTRY if kind_of(each) is not OnDemand])


def return_by_snapshots(lagging, other):
    lagging.start()
    states = lagging.ask("states", GROUPS)
    assert states == other.ask("states", GROUPS)
    for group, replica, (last_proposal, _) in zip(
        GROUPS, lagging.ask("replicas", GROUPS), states, strict=True
    ):
        assert replica["restores"], group
        assert group not in END_WITH_OWN_ENTRY or replica["snapshot_index"] > last_proposal, group


def go_back(host, other, old):
    """Its replicas are whole: a library host has no cluster that would rebuild them."""
    host.start(old)
    assert [each["failed"] for each in host.ask("replicas", GROUPS)] == [None] * len(GROUPS)
    assert host.ask("states", GROUPS) == other.ask("states", GROUPS)
    host.ask("write", GROUPS, 10)
    assert host.ask("states", GROUPS) == other.ask("states", GROUPS)


@pytest.mark.parametrize("then", variants([*IN_CI, "it runs on"], IN_CI))
def test_a_library_host_goes_back_after_it_has_received_and_sent_snapshots(tmp_path, old, then):
    with ExitStack() as stack:
        a, b, c = hosts = [
            stack.enter_context(closing(LibraryHost(tmp_path / name, port)))
            for name, port in zip("abc", free_ports(3), strict=True)
        ]
        for host in hosts:
            host.start(old)
            host.ask("create", [*GROUPS, BUSY], [each.address for each in hosts])
        c.ask("write", GROUPS, 10)
        for host in (a, b):
            host.stop()
            host.start()
            host.ask("write", GROUPS, 10)
        outrun(a, new=b, old=c)
        if then == "the old host was down":  # so `a` does not meet it, and must not take it for upgraded
            c.stop()
        return_by_snapshots(a, b)
        if then == "it is killed at once":
            a.close()
        else:
            enough = a.ask("replicas", [BUSY])[0]["last_index"] + 12  # three times the budget
            write_until(lambda: a.ask("replicas", [BUSY])[0]["first_index"] > enough, b)
            a.stop()
        if then == "the old host was down":
            c.start(old)
        go_back(a, c, old)
        b.stop()
        go_back(b, c, old)


def test_two_hosts_of_a_store_go_back_after_the_budget_has_acted(tmp_path, old):
    rows = {}
    settings = [f"max_log_bytes={BUDGET}", f"segment_bytes={BUDGET // 8}", "leader_wait_s=120"]

    def start(host, env=None):
        host.start("--groups", 4, peers=hosts, **({"env": env, "cwd": tmp_path} if env else {}))

    def use(host):
        """Twice the budget, in all ranges."""
        wait_ready(host)
        with redis.Redis.from_url(f"redis://{host.redis}") as client:
            for number in range(len(rows), len(rows) + 64):
                key, value = f"{'0a'[number % 2]}{number % 48}", os.urandom(BUDGET // 64).hex()
                eventually(lambda key=key, value=value: client.set(key, value, ex=3600))
                rows[number] = key, value
            eventually(lambda: client.hset("hash", len(rows), 1) is not None)

    with serve_hosts(tmp_path, 3, settings=settings, redis=True) as hosts:
        a, b, c = hosts
        for host in hosts:
            start(host, old)
        wait_ready(*hosts)
        use(a)
        for host in (a, b):
            assert host.stop() == 0
            use(c)
            start(host)
            use(host)
        until(lambda: multiraft("split", "2", "--at", "a3", "--host", a.http).status == 0)
        b.kill()
        start(b, old)
        use(b)
        assert a.stop() == 0
        start(a, old)
        use(a)
        wanted = dict(rows.values())
        for host in hosts:
            with httpx.Client(base_url=host.url, verify=False, trust_env=False, timeout=None) as client:
                assert {key: client.get(f"/kv/{key}").text for key in wanted} == wanted
            with redis.Redis.from_url(f"redis://{host.redis}") as client:
                assert client.hlen("hash") == 7
            until(lambda host=host: multiraft("status", "--host", host.http).status == 0)
            # The cluster would have rebuilt a replica that the last release could not open.
            assert re.findall(r".*group (?:is )?stopped.*", host.log) == []
        assert multiraft("check", "--no-repair", "--host", a.http).status == 0
