"""Starts and stops: signals at any moment, hosts that crash again and again, rolling restarts."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import time
from functools import partial
from pathlib import Path
from typing import Any

from tests.field.lab import Host, Lab, Wrong, until
from tests.field.registry import mishap
from tests.processes.launcher import MULTIRAFT

MANY_GROUPS = 30_000
LONG_DRAIN = {"drain_s": 600}
"""A host that waits for this does not end within the test."""


@mishap()
def killed_while_written_to(lab: Lab) -> str:
    """A single host is killed right after a write. Right: what was acknowledged is there again."""
    (host,) = lab.hosts(1)
    host.start("--groups", 2)
    host.put("key", b"value")
    host.kill()
    host.start("--groups", 2)
    until(lambda: host.get("key") == b"value", 60, lambda: f"the write is gone: {host.child.said()}")
    return "the write survived"


@mishap()
def signals_while_starting(lab: Lab) -> str:
    """A host that makes very many groups is told to stop. Right: it ends at once, and starts again."""
    (host,) = lab.hosts(1)
    took = []
    for number, delay_s in ((signal.SIGTERM, 0.3), (signal.SIGHUP, 1.0), (signal.SIGINT, 2.0)):
        host.start("--groups", MANY_GROUPS, settings=LONG_DRAIN)
        until(lambda: (host.data_dir / "wal").exists() or not host.runs, 60, "no folder is made")
        time.sleep(delay_s)
        took.append(_ends(host, number))
    host.start("--groups", MANY_GROUPS)
    until(lambda: host.ask("GET", "/health")[0] == 200, 60, "nothing answers while the host starts")
    return f"starts ended after {max(took):.1f} s at most"


@mishap()
def signals_while_waiting_for_others(lab: Lab) -> str:
    """One host of three is up alone. Right: it is alive, not ready, and stops when told to."""
    hosts = lab.hosts(3)
    took = []
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        hosts[0].start("--groups", 4, peers=hosts, settings=LONG_DRAIN)
        until(lambda: hosts[0].ask("GET", "/health")[0] == 200, 60, hosts[0].child.said)
        status, why = hosts[0].ask("GET", "/ready")
        if status != 503:
            raise Wrong(f"a host without a quorum says that it is ready: {status} {why!r}")
        took.append(_ends(hosts[0], number))
    return f"it ended after {max(took):.1f} s at most"


@mishap()
def client_that_does_not_read(lab: Lab) -> str:
    """A client asks for much and reads nothing; the host is told to stop. Right: it ends all the same."""
    (host,) = lab.hosts(1)
    host.start("--groups", 1, settings=LONG_DRAIN)
    for number in range(6):
        host.put(f"key{number}", b"x" * 900_000)
    name, _, port = host.http.rpartition(":")
    with socket.create_connection((name, int(port))) as client:
        client.sendall(b"GET /kv HTTP/1.1\r\nHost: localhost\r\n\r\n" * 8)
        time.sleep(1)
        host.signal(signal.SIGTERM)
        # Two signals that are pending together count as one.
        until(lambda: "stopping signal=SIGTERM" in host.log, 60, "the first signal is not heard")
        time.sleep(0.5)
        took = _ends(host, signal.SIGTERM)
    return f"the second signal ended it after {took:.1f} s"


@mishap()
def hangup_under_nohup(lab: Lab) -> str:
    """A terminal is closed under a host that was started with nohup. Right: it goes on."""
    (host,) = lab.hosts(1)
    host.first = partial(signal.signal, signal.SIGHUP, signal.SIG_IGN)
    host.start("--groups", 1)
    host.put("key", b"1")
    host.signal(signal.SIGHUP)
    time.sleep(1)
    host.put("key", b"2")
    _ends(host, signal.SIGTERM)
    return "it went on"


@mishap()
def started_without_standard_files(lab: Lab) -> str:
    """A service manager closes stdin, stdout and stderr. Right: nothing of the host gets their numbers."""
    (host,) = lab.hosts(1)
    shell = ("sh", "-c", 'exec "$@" <&- >&- 2>&-', "sh")
    child = host.start("--groups", 1, program=[*shell, *MULTIRAFT])
    host.put("key", b"value")
    found = [os.readlink(f"/proc/{child.pid}/fd/{number}") for number in range(3)]
    if found != ["/dev/null"] * 3:
        raise Wrong(f"what is printed would go to {found}")
    return "they are /dev/null"


@mishap()
def log_cannot_be_written(lab: Lab) -> str:
    """The log's reader is gone or stands still, or its disk is full. Right: lines are lost, no more."""
    for what in ("gone", "still", "full"):
        (host,) = lab.hosts(1, name=what)
        with open("/dev/full", "wb") as full:
            ends: dict[str, Any] = {"stdout": full, "stderr": full}
            if what != "full":
                ends = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
            child = host.start("--groups", 1, **ends)
        if what == "gone":
            child.stdout.readline()
            child.stdout.close()
        elif what == "still":
            _fill(child.stdout.fileno(), child.pid)
        host.put("key", b"1")
        done, said = host.call("groups/1/snapshot")
        if not done or not host.runs:
            raise Wrong(
                f"the log's reader is {what}: {said}, and the host {'runs' if host.runs else 'ended'}"
            )
        _ends(host, signal.SIGTERM)
    return "hosts go on, and end when told to"


@mishap()
def crash_loop(lab: Lab) -> str:
    """A host is started again and again, and killed each time. Right: its folder stays small."""
    (host,) = lab.hosts(1)
    files = []
    for life in range(12):
        host.start("--groups", 2, settings={"tick_interval_s": 0.02})
        host.put(f"key{life}", b"value")
        time.sleep(0.3)
        host.kill()
        files.append(sum(1 for each in host.data_dir.rglob("*") if each.is_file()))
    if files[-1] > files[3] + 10:
        raise Wrong(f"the number of files in its folder grows: {files}")
    host.start("--groups", 2)
    host.put("last", b"value")
    if missing := [life for life in range(12) if host.get(f"key{life}") != b"value"]:
        raise Wrong(f"acknowledged writes are missing: {missing}")
    return f"{files[-1]} files after {len(files)} crashes"


@mishap()
def rolling_restart(lab: Lab) -> str:
    """Hosts are restarted one after the other, as /ready allows it. Right: leaders are spread evenly."""
    hosts, groups = lab.hosts(3), 30

    def start(host: Host) -> None:
        host.start("--groups", groups, peers=hosts, settings={"tick_interval_s": 0.05})

    def leading() -> list[int]:
        found = [host.look("groups")["groups"] for host in hosts]
        return [sum(group["role"] == "leader" for group in each) for each in found]

    for host in hosts:
        start(host)
    for host in hosts:
        host.wait_ready()
    for host in hosts:
        host.stop()
        start(host)
        host.wait_ready()
        hosts[0].put("key", host.name.encode())
    until(
        lambda: min(leading()) >= groups // 3 - 2,
        60,
        lambda: f"the hosts lead {leading()} of {groups} groups",
    )
    return f"the hosts lead {leading()} of {groups} groups"


def _fill(pipe: int, pid: int) -> None:
    """Leave no room in a pipe, as a reader that stopped reading long ago would."""
    end = os.open(f"/proc/{pid}/fd/2", os.O_WRONLY | os.O_NONBLOCK)
    try:
        while True:
            os.write(end, b"x" * 512)
    except BlockingIOError:
        assert Path(f"/proc/self/fd/{pipe}").exists(), "its reader is there"
    finally:
        os.close(end)


def _ends(host: Host, number: int) -> float:
    """Send a signal, and how long the host took to end in order, or by the signal before it heard any."""
    began = time.monotonic()
    status = host.stop(number)
    if status not in (0, -number, 128 + number):
        raise Wrong(
            f"{signal.Signals(number).name} ends {host.name} with status {status}: {host.child.said()}"
        )
    return time.monotonic() - began
