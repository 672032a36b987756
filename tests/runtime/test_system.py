"""Hosts without Linux's own calls. The kernel is still Linux, so this tests the fallbacks and not macOS."""

import errno
import fcntl
import os
import subprocess
import sys
import time
from contextlib import closing, nullcontext

import httpx
import pytest

from multiraft.runtime import system
from tests.kv.redis.servers import Client, wait_serving
from tests.processes.launcher import serve_hosts

PORTABLE_MAIN = """
import os, select, socket, sys, time, trio, types
# trio stays on epoll. Modules imported from here on do not see it.
sys.modules["select"] = portable = types.ModuleType("select")
vars(portable).update({name: value for name, value in vars(select).items() if "epoll" not in name.lower()})
del socket.TCP_KEEPIDLE, socket.TCP_USER_TIMEOUT, socket.TCP_CORK
del os.eventfd, os.fdatasync, os.posix_fallocate, os.posix_fadvise, os.sched_getaffinity
del time.CLOCK_BOOTTIME, time.pthread_getcpuclockid
sys.platform = "darwin"
import multiraft.runtime.system
sys.platform = "linux"
from multiraft.__main__ import main
main()
"""


def retried(port, *words):
    deadline = time.monotonic() + 60
    with closing(Client(port)) as client:
        while isinstance(reply := client(*words), Exception):
            assert time.monotonic() < deadline, reply
            time.sleep(0.05)
    return reply


@pytest.mark.slow
def test_a_cluster_on_the_fallbacks_survives_a_kill_and_a_restart(tmp_path):
    value = b"v" * 500_000
    program = [sys.executable, "-c", PORTABLE_MAIN]
    with serve_hosts(tmp_path, 3, redis=True) as hosts:
        first, second, _ = hosts
        for host in hosts:
            host.start(peers=hosts, program=program)
        wait_serving(*hosts)
        assert retried(first.redis_port, "SET", "before", value) == b"OK"
        first.kill()
        assert retried(second.redis_port, "SET", "after", "x") == b"OK"
        first.start(peers=hosts, program=program)
        wait_serving(first)
        # Larger than the socket's buffer, so the host has to wait until it can write.
        assert retried(first.redis_port, "MGET", "after", *["before"] * 20) == [b"x", *[value] * 20]
        assert httpx.get(f"{first.url}/metrics", timeout=60, trust_env=False).status_code == 200
        with closing(Client(first.redis_port)) as client:
            assert b"used_memory:" in client("INFO")
            assert first.stop() == 0


def test_the_pipe_never_blocks_and_is_quiet_once_drained(monkeypatch):
    monkeypatch.setattr(system, "LINUX", False)
    with closing(system.open_poll()) as poll:
        wakeup = system.Wakeup(poll)
        for _ in range(65_536):
            wakeup.wake()
        assert poll.poll(0, 1) == [(wakeup.pipe, system.READABLE)]
        wakeup.drain()
        assert poll.poll(0, 1) == []


def test_syncing_flushes_the_drive_where_fsync_does_not(monkeypatch):
    calls = []
    monkeypatch.setattr(system, "LINUX", False)
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", lambda *arguments: calls.append(arguments))
    system.sync_data(7)
    assert calls == [(7, 51)]


@pytest.mark.parametrize("code", [errno.ENOTSUP, errno.ENOTTY, errno.EINVAL, errno.EIO, errno.ENOSPC])
def test_fsync_replaces_a_full_sync_only_where_that_is_unsupported(monkeypatch, code):
    def refuse(*_):
        raise OSError(code, "refused")

    synced, failed = [], code in (errno.EIO, errno.ENOSPC)
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", refuse)
    monkeypatch.setattr(os, "fsync", synced.append)
    with pytest.raises(OSError, match="refused") if failed else nullcontext():
        system.sync_all(7)
    assert synced == ([] if failed else [7])


@pytest.mark.parametrize(
    "statement",
    ["from multiraft import open_host", "import multiraft.engine.host.open", "import multiraft.__main__"],
)
def test_other_systems_get_one_clear_sentence(statement):
    program = f"import sys; sys.platform = 'win32'; {statement}"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert done.returncode == 1
    assert "Linux and macOS, not on win32" in done.stderr.splitlines()[-1]
