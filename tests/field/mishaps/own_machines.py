"""The procedures of docs/recovery.md for a cluster that serves an application's state machines."""

from __future__ import annotations

import re
import shutil
import tempfile
from contextlib import chdir
from pathlib import Path

import trio

from multiraft import sync
from multiraft.types import DIRECTORY
from tests.cli.helpers import multiraft
from tests.field.lab import Host, Lab, Wrong, until, wait_leader
from tests.field.machines import STRAY, Counts
from tests.field.manual import MANUAL, SMALL_LOG, collect, has_stopped, replicated, reports, run
from tests.field.registry import mishap

MACHINES = ("--machines", "tests.field.machines:Counts")


def _cluster(lab: Lab, *flags: object) -> list[Host]:
    first, *others = hosts = lab.hosts(3)
    for host in hosts:
        host.settings += SMALL_LOG
    first.start(*MACHINES, *flags)
    for host in others:
        host.start(*MACHINES, "--join", first.listen)
    replicated(hosts, [DIRECTORY])
    return hosts


def _read(lab: Lab, file: str | Path, key: str) -> int:
    """Query a snapshot file with the manual's program."""
    names = {}
    exec(MANUAL.partition("```python")[2].partition("```")[0], names)
    with chdir(tempfile.mkdtemp(dir=lab.folder)):
        return trio.run(names["read"], file, Counts, key)


def _expect(said: str, *words: str) -> None:
    if not all(each in said for each in words):
        raise Wrong(f"it should say {words}: {said}")


def _tell(host: Host, *words: object) -> None:
    if (result := multiraft(*words, "--host", host.http)).status:
        raise Wrong(f"{words}: {result}")


def _check(host: Host, *flags: object) -> str:
    """What `multiraft check` says about replicas that differ, once all of them could be compared."""

    def once() -> str | None:
        result = multiraft("check", *flags, "--host", host.http, timeout_s=180)
        if result.status == 0:
            raise Wrong(f"no difference is found: {result}")
        return result.out if "replicas differ" in result.out else None

    return until(once, 90, "the replicas are not compared")


@mishap()
def replicas_differ(lab: Lab) -> str:
    """One replica differs, and later all do. Right: the majority or `--keep` decides, and exports remain."""
    first, second, third = hosts = _cluster(lab)
    replicated(hosts, [1])
    with sync.connect_cluster([each.http for each in hosts]) as cluster:
        collect(hosts, lambda: cluster.propose(b"filling", bytes(30_000)))

        def stray(key: bytes, extras: dict[Host, int]) -> None:
            files = {lab.folder / str(host.child.pid): extra for host, extra in extras.items()}
            for file, extra in files.items():
                file.write_text(str(extra))
            cluster.propose(key, STRAY + bytes(lab.folder), idempotency_key=key)
            until(lambda: not any(map(Path.exists, files)), 60, "a replica lags")

        stray(b"ann", {third: 10})
        _expect(_check(first, "--no-repair"), "first differing keys: ann", "not repaired")
        reports(first, "DEGRADED")
        said = _check(first)
        _expect(said, f"repaired: replaced on {third.listen}")
        (export,) = re.findall(r"exported to (\S+)", said)
        if (found := (_read(lab, export, "ann"), cluster.query(b"ann", "ann"))) != (11, 1):
            raise Wrong(f"the export and the group have {found}")
        replicated(hosts, [1])

        stray(b"bob", {second: 10, third: 20})
        _expect(_check(first), "not repaired", "--keep")
        _expect(_check(first, "--keep", second.listen), "repaired: replaced on")
        replicated(hosts, [1])
        until(lambda: multiraft("check", "--host", first.http).status == 0, 60, "they still differ")
        if (found := cluster.query(b"bob", "bob")) != 11:
            raise Wrong(f"the chosen state was not kept: {found}")
    reports(first, "HEALTHY")
    return "both differences were repaired, and the export could be read"


@mishap(release=True)
def survivor_has_keys_that_were_dropped(lab: Lab) -> str:
    """It missed a split and a drop. Right: forcing is refused, and its snapshot fills a new range."""
    first, second, survivor = _cluster(lab, "--groups", 0)
    lost = lab.hosts(2, "lost")
    for host in lost:
        host.settings += SMALL_LOG
        host.start(*MACHINES, "--join", first.listen)
    for host in lost:
        host.wait_ready()

    with sync.connect_cluster([first.http, second.http]) as cluster:
        group = cluster.create_range(b"a", b"z")
        _tell(first, "cluster", "move", group, "--to", ",".join(each.listen for each in (survivor, *lost)))
        replicated([survivor, *lost], [group])
        cluster.propose(b"ann", b"", idempotency_key=b"ann")
        collect([survivor, *lost], lambda: cluster.propose(b"filling", bytes(30_000)))
        survivor.kill()
        wait_leader(lost, group)
        wait_leader([first, second, *lost], DIRECTORY)
        _tell(first, "split", group, "--at", "m")
        until(lambda: len(first.look("cluster/ranges")["ranges"]) == 2, 60, "the split is not listed")
        cluster.drop_range(b"m")
        for host in lost:
            host.kill()
        dropped_at = first.look(f"groups/{DIRECTORY}")["commit"]
        survivor.start(*MACHINES, "--join", first.listen)
        until(lambda: survivor.look(f"groups/{DIRECTORY}")["applied"] >= dropped_at, 60, "it lags")
        until(lambda: not survivor.look(f"groups/{group}")["leader"], 60, "the range has a leader")
        wait_leader([first, second, survivor], DIRECTORY)
        refused = multiraft("recover", "force-new", group, "--yes", "--host", survivor.http)
        _expect(refused.error, "has keys that were dropped since")

        run("snapshot GROUP", survivor, GROUP=group)
        file = max((survivor.data_dir / "snapshots" / str(group)).glob("*.snap"))
        count = _read(lab, shutil.copy(file, lab.folder), "ann")
        cluster.drop_range(b"a", force=True)
        cluster.create_range(b"a", b"m")
        for _ in range(count):
            cluster.propose(b"ann", b"", idempotency_key=b"copied")
        if (found := cluster.query(b"ann", "ann")) != 1:
            raise Wrong(f"the new range has {found}")
    return "the data came back from the survivor's snapshot"


@mishap(release=True)
def range_splits_beside_a_stopped_replica(lab: Lab) -> str:
    """Its state machine has raised. Right: the host gets the new range once that replica runs again."""
    first, second, third = hosts = _cluster(lab)
    replicated(hosts, [1])
    with sync.connect_cluster([first.http, second.http]) as cluster:
        collect(hosts, lambda: cluster.propose(b"filling", bytes(30_000)))
        first.lead(1)
        (fault := lab.folder / str(third.child.pid)).write_text("no number")
        cluster.propose(b"zoe", STRAY + bytes(lab.folder), idempotency_key=b"zoe")
        has_stopped(third, 1)
        fault.unlink()
        _tell(first, "split", 1, "--at", "m")
        until(lambda: len(first.look("cluster/ranges")["ranges"]) == 2, 60, "the split is not listed")
        new = first.look("cluster/ranges")["ranges"][1]["id"]
        if third.ask("GET", f"/admin/groups/{new}")[0] == 200:
            raise Wrong("the host has the new range beside its stopped replica")
        third.stop()
        third.start(*MACHINES, "--join", first.listen)
        replicated(hosts, [1, new])
        until(lambda: multiraft("check", "--host", first.http).status == 0, 60, "the replicas differ")
    return "the host got both ranges"
