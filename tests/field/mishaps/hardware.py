"""Disks that hang or corrupt data, and clocks that are wrong."""

import os
import shutil
import sys

from tests.field.lab import Wrong, all_vote, until, wait_leader
from tests.field.manual import SMALL_LOG, collect, reports
from tests.field.registry import mishap
from tests.field.syncs import held_syncs

A_DAY_AHEAD = """
import os, sys, time
real = time.time
time.time = lambda: real() + 86400 * os.path.exists("ahead")
from multiraft.cli.main import run
sys.exit(run(sys.argv[1:]))
"""


def _wait_for(host, path, text):
    until(lambda: text.encode() in host.ask("GET", path)[1], 60, f"{host.name}: no {text!r} in {path}")


def _expect_status(lab, host, code, text):
    """The verdict names the worst problem, which is another one during an election."""
    last = []

    def says_so():
        status = lab.command("status", "--host", host.http)
        last[:] = status.wait(), status.said()
        return last[0] == code and text in last[1]

    until(says_so, 60, lambda: f"status of {host.name} exits with {last[0]}: {last[1]}")


@mishap()
def hung_log(lab):
    """The leader's log stops syncing. Right: leadership leaves, writes continue, and the stall is visible."""
    return _hang(lab, "/wal/", "Raft log")


@mishap()
def hung_state_store(lab):
    """The leader's RocksDB stops syncing. Right: the same as for a hung log."""
    return _hang(lab, ".sst", "state store")


def _hang(lab, files, named):
    held = held_syncs(lab, files)
    hung, other, _ = hosts = lab.hosts(3)
    settings = {"segment_bytes": 2 << 20, "max_log_bytes": 8 << 20}
    for host in hosts:
        host.start("--groups", 1, peers=hosts, settings=settings, **(held if host is hung else {}))
    collect(hosts, lambda: other.put("filling", bytes(500_000)))
    for host in hosts:
        host.put("key", b"before")
    hung.lead(1)
    (lab.folder / "hang").touch()
    for number in range(4):  # more than a memtable
        other.put(f"large{number}", os.urandom(500_000))

    def follows():
        other.put("small", b"")  # RocksDB flushes a full memtable only at the next write
        return hung.look("groups/1")["role"] == "follower"

    until(follows, 60, "the stalled host keeps leading")
    _wait_for(hung, "/ready", named)
    _wait_for(hung, "/metrics", "multiraft_storage_stalled 1.0")
    _wait_for(other, "/metrics", "multiraft_peers_stalled 1.0")
    _expect_status(lab, hung, 4, named)
    for host in hosts:
        host.put("key", b"during")
    (lab.folder / "hang").unlink()
    hung.wait_ready()
    until(lambda: hung.get("key", "stale") == b"during", 60, "the host does not catch up")
    return "leadership left, every host served writes, and the host recovered"


@mishap()
def damaged_sst_file(lab):
    """A bit flips in an SST file. Right: the host names it and stops; the documented repair loses nothing."""
    return _damage_and_repair(lab, listed=True)


@mishap(release=True)
def damaged_sst_file_in_a_joined_cluster(lab):
    """A bit flips in an SST file of a host that joined. Right: the same repair works."""
    return _damage_and_repair(lab, listed=False)


def _damage_and_repair(lab, listed):
    first, _, damaged = hosts = lab.hosts(3)
    flags = ("--peers", ",".join(host.listen for host in hosts)) if listed else ("--join", first.listen)
    for host in hosts:
        host.settings += SMALL_LOG
        host.start(*(flags if listed or host is not first else ()))
    values = {f"key{number}": os.urandom(10_000) for number in range(20)}
    for key, value in values.items():
        first.put(key, value)

    def has_replicas():
        groups = damaged.look("groups")["groups"]
        if len(groups) < len(first.look("groups")["groups"]):
            return False
        return all(all_vote(hosts, group["id"]) for group in groups) and all(
            damaged.get(key, "stale") == value for key, value in values.items()
        )

    until(has_replicas, 90, "the third host gets no replicas")
    collect(hosts)
    damaged.stop()
    file, at = next(
        (file, at)
        for file in sorted(damaged.data_dir.glob("*/*.sst"), reverse=True)
        for value in values.values()
        if (at := file.read_bytes().find(value[5000:5032])) >= 0
    )
    data = bytearray(file.read_bytes())
    data[at] ^= 1
    file.write_bytes(data)
    damaged.start(*flags)

    def has_stopped():
        if any(damaged.get(key, "stale") not in (None, value) for key, value in values.items()):
            raise Wrong("a damaged value was served")
        return not damaged.runs

    until(has_stopped, 60, "the host keeps running")
    log = damaged.log
    if not damaged.child.status or file.name not in log or "other replicas" not in log or "Traceback" in log:
        raise Wrong(f"it exits with {damaged.child.status}: {damaged.child.said(3)}")

    for group in first.look("groups")["groups"]:
        wait_leader(hosts[:2], group["id"])
    damaged.data_dir.rename(lab.folder / "damaged")
    damaged.start("--join", first.listen)
    until(has_replicas, 90, "the replicas do not come back")
    reports(first, "HEALTHY")
    shutil.rmtree(lab.folder / "damaged")
    _wait_for(damaged, "/metrics", "multiraft_rocksdb_background_errors_total 0.0")
    first.kill()
    damaged.put("after", b"needs the repaired replica's vote")
    return f"{file.name} was named, and all keys came back from the other replicas"


@mishap()
def wrong_clock(lab):
    """One clock is a day ahead. Right: log, status and metrics name that host until its clock is fixed."""
    first, second, ahead = hosts = lab.hosts(3)
    for host in hosts:
        host.settings += SMALL_LOG
    first.start(peers=hosts)
    second.start(peers=hosts)
    ahead.start(peers=hosts, program=[sys.executable, "-c", A_DAY_AHEAD], cwd=lab.folder)
    collect(hosts)
    (lab.folder / "ahead").touch()
    for host in hosts:
        host.wait_ready()
        _wait_for(host, "/metrics", f'multiraft_clock_outlier_seconds{{host="{ahead.listen}"}} 86')
    _expect_status(lab, first, 3, f"the clock of {ahead.listen} is 24 h ahead")
    until(lambda: "clock disagrees" in ahead.log, 60, "the log does not mention the clock")
    (lab.folder / "ahead").unlink()
    _wait_for(first, "/metrics", "multiraft_clock_outliers 0.0")
    reports(first, "HEALTHY")
    return "every host named the outlier"
