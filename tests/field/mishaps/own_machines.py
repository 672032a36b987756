"""The procedures of docs/recovery.md for a cluster that serves an application's state machines."""

from __future__ import annotations

import os
import re
import shutil
import tempfile
from collections.abc import Sequence
from contextlib import chdir, suppress
from functools import partial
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
RIGHT_KEY = "é"
"""In the second of two ranges."""


def _cluster(lab: Lab, *flags: object, settings: Sequence[str] = ()) -> list[Host]:
    first, *others = hosts = lab.hosts(3)
    for host in hosts:
        host.settings += [*SMALL_LOG, *settings]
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


def _plant_fault(folder: Path) -> None:
    """Make this process fail at the next stray entry."""
    (folder / str(os.getpid())).write_text("no number")


def _removes_right(host: Host) -> bool:
    """The cluster refuses until it has heard of the forced group."""
    host.look("groups/2")
    with suppress(Wrong):
        run("remove RIGHT --yes", host, RIGHT=2)
        return True
    return False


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


@mishap(release=True)
def host_leaves_the_left_group_before_it_has_merged(lab: Lab) -> str:
    """Its left replica has stopped, and moves while it is down. Right: the cluster deletes the right one."""
    first, second, third = hosts = _cluster(lab, "--groups", 2, settings=["balance_leaders=false"])
    replicated(hosts, [1, 2])
    with sync.connect_cluster([first.http, second.http]) as cluster:
        cluster.propose(RIGHT_KEY.encode(), b"", idempotency_key=b"right")
        collect(hosts, lambda: cluster.propose(b"filling", bytes(30_000)))
        first.lead(2)
        (fault := lab.folder / str(third.child.pid)).write_text("no number")
        cluster.propose(b"ann", STRAY + bytes(lab.folder), idempotency_key=b"ann")
        has_stopped(third, 1)
        fault.unlink()

        def is_merged() -> bool:
            leader = first.look("groups/2")["member_id"]
            first.call("groups/2/transfer", to=leader)  # the right leader needs a running left replica
            multiraft("merge", 1, 2, "--host", first.http)
            return first.look("groups/1")["keys"]["end"] is None

        until(is_merged, 90, "the ranges do not merge")
        until(lambda: third.look("groups/2")["frozen"], 60, "the host has no frozen replica")
        third.kill()
        (new,) = lab.hosts(1, "new")
        new.start(*MACHINES, "--join", first.listen)
        new.wait_ready()
        others = [first, second, new]
        _tell(first, "cluster", "move", 1, "--to", ",".join(each.listen for each in others))
        replicated(others, [1])

        third.start(*MACHINES, "--join", first.listen)
        until(lambda: "deleted a replica of a merged group" in third.log, 90, "the right replica stays")
        if 2 in [each["id"] for each in third.look("groups")["groups"]]:
            raise Wrong("the host still lists the right group")
        if (found := cluster.query(RIGHT_KEY.encode(), RIGHT_KEY)) != 1:
            raise Wrong(f"the merged range has {found}")
    return "the replica was deleted, and the left group had its keys"


@mishap(release=True)
def range_stays_frozen_without_its_left_group(lab: Lab) -> str:
    """The left group is gone before it has decided. Right: the right one is forced once it has no leader."""
    first, *others = hosts = _cluster(lab, "--groups", 2, settings=["balance_leaders=false"])
    replicated(hosts, [1, 2])
    with sync.connect_cluster([first.http]) as cluster:
        cluster.propose(RIGHT_KEY.encode(), b"", idempotency_key=b"right")
        collect(hosts, lambda: cluster.propose(b"filling", bytes(30_000)))
        first.lead(2)
        run("snapshot GROUP", first, GROUP=1)
        file = shutil.copy(max((first.data_dir / "snapshots" / "1").glob("*.snap")), lab.folder)
        faults = [lab.folder / str(host.child.pid) for host in others]
        for fault in faults:
            fault.write_text("no number")
        cluster.propose(b"ann", STRAY + bytes(lab.folder), idempotency_key=b"ann")
        for host, fault in zip(others, faults, strict=True):
            has_stopped(host, 1)
            fault.unlink()
        first.call("groups/2/transfer", to=first.look("groups/2")["member_id"])
        merge = lab.command("merge", 1, 2, "--host", first.http)
        until(lambda: all(host.look("groups/2")["frozen"] for host in hosts), 60, merge.said)
        merge.kill()
        first.stop()
        first.first = partial(_plant_fault, lab.folder)  # a cluster removes only stopped replicas
        first.start(*MACHINES)
        has_stopped(first, 1)
        for host in hosts:
            run("remove GROUP --yes", host, GROUP=1)
        wait_leader(hosts, 2)
        for host in others:
            host.stop()
        until(lambda: not first.look("groups/2")["leader"], 60, "the right group keeps its leader")
        run("recover force-new GROUP --yes", first, GROUP=2)
        until(lambda: not first.look("groups/2")["frozen"], 30, "the right group stays frozen")
        for host in others:
            host.start(*MACHINES, "--join", first.listen)
            until(partial(_removes_right, host), 60, "the old replica cannot be removed")
        wait_leader(hosts, DIRECTORY)
        run("recover restore GROUP --snapshot PATH", first, GROUP=1, PATH=file)
        replicated(hosts, [1, 2])
        if (found := cluster.query(RIGHT_KEY.encode(), RIGHT_KEY)) != 1:
            raise Wrong(f"the right group has {found}")
    return "the right group thawed, and had its keys"
