"""A disk that is full: a host starts, serves what it has, and is the way to make room."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import pytest

from tests.field.lab import Host, Lab, Wrong, until
from tests.field.manual import collect
from tests.field.registry import mishap

MIB: Final = 1 << 20
DISK_MIB: Final = 1536
VALUE: Final = MIB // 2


@mishap(release=True)
def full_disk(lab: Lab) -> str:
    """Keys fill a disk, and another program its rest. Right: reads and deletes go on, later writes too."""
    return _filled(lab, 500 * MIB, {})


@mishap()
def full_disk_beside_a_small_log(lab: Lab) -> str:
    """As above, where the log needs less room than the store's tables."""
    return _filled(lab, 200 * MIB, {"segment_bytes": 4 * MIB, "max_log_bytes": 64 * MIB})


@mishap()
def burst_fills_a_small_disk(lab: Lab) -> str:
    """Concurrent writes fill a disk smaller than a default segment. Right: they are refused, reads work."""
    return _burst(lab, 1, 48)


@mishap()
def replication_fills_a_small_disk(lab: Lab) -> str:
    """One of three hosts has a small disk. Right: it stops following, stays up and serves reads."""
    return _burst(lab, 3, 100)


def _burst(lab: Lab, count: int, disk_mib: int) -> str:
    hosts = lab.hosts(count)
    small, value = hosts[-1], os.urandom(VALUE)
    with small_disk(small.data_dir, disk_mib) as mounted:
        if not mounted:
            pytest.skip("a file system cannot be mounted here")
        for host in hosts:
            host.start("--groups", 1, peers=hosts)
        small.put("first", b"value")
        hosts[0].lead(1)

        def burst() -> bool:
            keys = [f"/kv/{os.urandom(8).hex()}" for _ in range(disk_mib * MIB // VALUE)]
            with ThreadPoolExecutor(32) as pool:
                answers = set(pool.map(lambda key: hosts[0].ask("PUT", key, value, timeout=60), keys))
            if any(status in (0, 500) for status, _ in answers):
                raise Wrong(f"writes are answered {answers}: {small.child.said(3)}")
            return "writes are refused" in small.log

        until(burst, 120, "the disk is never reported full")
        until(lambda: small.get("first") == b"value", 60, "reads are not served")
        if b"rocksdb_background_errors_total 0" not in small.ask("GET", "/metrics")[1]:
            raise Wrong("the log left RocksDB no space")
        small.kill()
    return "the host stayed up and served reads"


def _filled(lab: Lab, leave: int, settings: Mapping[str, object]) -> str:
    (host,) = lab.hosts(1)
    with small_disk(host.data_dir) as mounted:
        if not mounted:
            pytest.skip("a file system cannot be mounted here")
        try:
            return _fill_and_empty(host, leave, settings)
        finally:
            if host.runs:
                host.kill()


def _fill_and_empty(host: Host, leave: int, settings: Mapping[str, object]) -> str:
    host.start("--groups", 2, settings=settings)
    host.put("first", b"value")
    collect([host], lambda: host.put("filling", bytes(VALUE)))
    other = host.data_dir / "other-program"
    _take_room(other, leave)
    written = _is_of_use(host, 0)
    host.kill()
    host.start("--groups", 2, settings=settings)
    host.wait_ready()
    written = _is_of_use(host, written)
    for number in range(written):
        status, said = host.ask("DELETE", f"/kv/big{number}")
        if status != 204:
            raise Wrong(f"delete {number} on a full disk is answered {status}: {said!r}")
    host.put("last", b"value")  # by itself, with the room that the deletes made
    if host.get("first") != b"value" or host.get("big0") is not None:
        raise Wrong("the keys are not what they were made")
    _take_room(host.data_dir / "third-program", 40 * MIB)
    _write_until_full(host, written)
    subprocess.run(["mount", "-o", f"remount,size={2 * DISK_MIB}m", str(host.data_dir)], check=True)
    host.put("enlarged", b"value")
    return f"{written} keys filled the disk; without them writes went on by themselves"


def _is_of_use(host: Host, number: int) -> int:
    """Once it is full reads are answered, and probes say so, but keep the host in service.

    Keys are written from `number` on; the next one is returned. There may be room again for a while, when the
    store has merged its files.
    """

    def full() -> bool:
        nonlocal number
        number = _write_until_full(host, number)
        if host.get("first") != b"value":
            raise Wrong(f"reads are not served: {host.ask('GET', '/kv/first')}; {host.child.said(3)}")
        status, said = host.ask("GET", "/ready")
        if status != 200:
            raise Wrong(f"/ready says {status}, {said!r}")
        noted = "is full" in json.loads(said).get("notes", [""])[0]
        return noted and b"multiraft_disk_full 1" in host.ask("GET", "/metrics")[1]

    until(full, 60, "neither /ready nor a metric tells of the full disk")
    return number


def _write_until_full(host: Host, first: int) -> int:
    for number in range(first, 2 * DISK_MIB):
        status, said = host.ask("PUT", f"/kv/big{number}", os.urandom(VALUE))
        if status == 507 and json.loads(said)["applied"] == "no":
            return number
        if status != 204:
            raise Wrong(f"write {number} is answered {status}: {said!r}; {host.child.said(3)}")
    raise Wrong("a full disk takes writes")


def _take_room(path: Path, leave: int) -> None:
    found = os.statvfs(path.parent)
    with open(path, "wb") as file:
        os.posix_fallocate(file.fileno(), 0, found.f_bavail * found.f_frsize - leave)


@contextlib.contextmanager
def small_disk(folder: Path, mib: int = DISK_MIB) -> Iterator[bool]:
    """A file system of its own at `folder`; False where that is not allowed."""
    folder.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", f"size={mib}m", "multiraft-field", str(folder)]
    try:
        mounted = subprocess.run(mount, check=False, capture_output=True).returncode == 0
    except FileNotFoundError:
        mounted = False
    try:
        yield mounted
    finally:
        if mounted:
            subprocess.run(["umount", "--lazy", str(folder)], check=True)
