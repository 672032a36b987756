"""What is typed in a hurry: wrong ports, other users, names for numbers. And machines that sleep."""

from __future__ import annotations

import ctypes
import os
import shutil
import signal
import time
from typing import Final

import pytest

from multiraft.types import DIRECTORY
from tests.field.lab import Host, Lab, Wrong, until, wait_leader
from tests.field.mishaps.first_host import joined
from tests.field.mishaps.identity import KEY, VALUE, not_denied, reason, serves
from tests.field.registry import mishap

NOBODY: Final = 65534
CAPABILITY_VERSION_3: Final = 0x20080522
CAP_DAC_OVERRIDE: Final = 1
CAP_DAC_READ_SEARCH: Final = 2


@mishap(release=True)
def first_host_gets_a_disk_after_it_was_given_up(lab: Lab) -> str:
    """Its copies were made anew long ago, and its old command begins anew. Right: it waits, and says why."""
    hosts = joined(lab)
    first, *others = hosts
    first.kill()
    shutil.rmtree(first.data_dir)
    wait_leader(others, DIRECTORY)
    # Not before the kill: the group might shrink to the first host and one other, and lose its quorum.
    _tell(lab, others[0], "cluster", "set", "gone_after_s=3", "copies=2")

    def is_gone() -> bool:
        found = others[0].look("cluster")["hosts"]
        return any(each["address"] == first.listen and each["state"] == "gone" for each in found)

    until(is_gone, 60, lambda: f"it is not given up: {others[0].look('cluster')['hosts']}")
    time.sleep(3)  # the others dial it seldom by now
    first.start()
    reason(first, "another data directory", "--join")
    not_denied([first], 2)
    for host in others:
        serves(host)
    return "it waited, and said whom to join"


@mishap()
def forgotten_host_comes_back(lab: Lab) -> str:
    """A dead host was removed for good, and starts again with its data. Right: no old values, and why."""
    hosts = joined(lab)
    first, *others = hosts
    first.kill()
    wait_leader(others, DIRECTORY)
    _tell(lab, others[0], "cluster", "set", "copies=2")
    _tell(lab, others[0], "cluster", "remove", first.listen)
    others[0].put(KEY, b"newer")
    first.start()
    last: list[tuple[int, bytes]] = []

    def is_honest() -> bool:
        last[:] = first.ask("GET", "/ready"), first.ask("GET", f"/kv/{KEY}")
        (ready, why), (status, value) = last
        if status == 404 or (status == 200 and value != b"newer"):
            raise Wrong(f"a removed host says {status} {value!r}")
        return status == 200 if ready == 200 else b"removed" in why

    until(is_honest, 60, lambda: f"it does not say what is wrong: {last}; {first.child.said(3)}")
    return f"its probe says {last[0]}, it answers {last[1][0]}"


@mishap()
def ports_mixed_up(lab: Lab) -> str:
    """`--join` and `--peers` get the port of HTTP, and `--host` that of the hosts. Right: each says so."""
    one, two, three = lab.hosts(3)
    one.start()
    one.put(KEY, VALUE)
    two.start("--join", one.http)
    if two.child.wait() != 1 or one.http not in two.child.said() or "`listen`" not in two.child.said():
        raise Wrong(f"a host joins at a port for clients: {two.child.said(3)}")
    two.start(peers=[two, three.http])
    three.start(peers=[two, three])
    reason(two, three.http, "`listen`")
    asked = lab.command("status", "--host", one.listen)
    if asked.wait() == 0 or "http address" not in asked.said(5) or "Traceback" in asked.said(30):
        raise Wrong(f"`multiraft status` at a port of hosts: {asked.said(5)}")
    serves(one)
    return asked.said()


@mishap()
def files_of_another_user(lab: Lab) -> str:
    """Somebody started it as root once, and its user may not write all of it. Right: it names the file."""
    if os.geteuid():
        pytest.skip("only root can give files to another user")
    (host,) = lab.hosts(1)
    host.start()
    host.put(KEY, VALUE)
    host.stop()
    said, refused, host.first = [], 0, _as_any_other_user
    for name in ("", "wal", "kv", "host.json"):
        whole = host.data_dir / name
        owned = (whole, *whole.rglob("*")) if name else (whole,)
        for path in owned:
            os.chown(path, NOBODY, NOBODY)
            path.chmod(0o700 if path.is_dir() else 0o600)
        host.start()
        until(lambda: not host.runs or host.get(KEY) == VALUE, 60, lambda: f"neither: {host.child.said(3)}")
        if host.runs:
            host.stop()
        elif str(whole) not in host.child.said(2) or "Traceback" in host.child.said(30):
            raise Wrong(f"it does not say that it may not use {whole}: {host.child.said(3)}")
        said.append(host.child.said()[:120])
        refused += host.child.status != 0
        for path in owned:
            os.chown(path, 0, 0)
    assert refused, "the host has kept the rights of root"
    host.start()
    serves(host)
    return f"it named what it may not use: {said}"


def _as_any_other_user() -> None:
    """Without the rights of root to what others own."""
    libc = ctypes.CDLL(None)
    header, sets = (ctypes.c_uint32 * 2)(CAPABILITY_VERSION_3, 0), (ctypes.c_uint32 * 6)()
    assert libc.capget(header, sets) == 0
    for place in (0, 1):  # effective and permitted
        sets[place] &= ~(1 << CAP_DAC_OVERRIDE | 1 << CAP_DAC_READ_SEARCH)
    assert libc.capset(header, sets) == 0


@mishap()
def machines_that_sleep(lab: Lab) -> str:
    """All hosts stand still for longer than any timeout, as laptops do. Right: they go on, with all keys."""
    hosts = lab.hosts(3)
    for host in hosts:
        host.start("--groups", 8, peers=hosts)
    for host in hosts:
        host.put(KEY, VALUE)
    for _ in range(2):
        for host in hosts:
            host.signal(signal.SIGSTOP)
        time.sleep(15)
        for host in hosts:
            host.signal(signal.SIGCONT)
        for host in hosts:
            until(lambda host=host: host.get(KEY) == VALUE, 60, f"{host.name} does not wake up")  # type: ignore[misc]
            host.put(KEY, VALUE)
    return "all served again"


@mishap()
def names_and_numbers_mixed(lab: Lab) -> str:
    """One host is told `localhost` where others are told 127.0.0.1. Right: they name the difference."""
    hosts = lab.hosts(3)
    for host in hosts[:2]:
        host.start(peers=hosts)
    named = [hosts[2].listen, *(each.listen.replace("127.0.0.1", "localhost") for each in hosts[:2])]
    hosts[2].start(peers=named)
    reason(hosts[2], "localhost", "other hosts")
    reason(hosts[0], "localhost", "other hosts")
    hosts[2].stop()
    hosts[2].start(peers=hosts)
    for host in hosts:
        host.put(KEY, VALUE)
    return "nothing was begun before the lists were the same"


def _tell(lab: Lab, host: Host, *words: str) -> None:
    told = lab.command(*words, "--host", host.http)
    if told.wait():
        raise Wrong(f"{' '.join(words)}: {told.said(3)}")
