"""The procedures of docs/recovery.md, with the commands that it prints, on logs that were collected."""

from __future__ import annotations

import json
import os
import re
import shutil
from contextlib import closing
from itertools import product
from pathlib import Path

from rocksdict import Options, Rdict

from multiraft.types import DIRECTORY
from tests.cli.helpers import multiraft
from tests.field.lab import Host, Lab, Wrong, until, wait_leader
from tests.field.manual import (
    DOCS,
    FORCE,
    VALUES,
    filled,
    has_stopped,
    misses,
    rejoin,
    replicated,
    reports,
    run,
    serves,
)
from tests.field.registry import mishap
from tests.field.syncs import held_syncs


def last_entry(host: Host) -> tuple[Path, int]:
    """The file and the last byte of the log's last entries."""
    records = json.loads(multiraft("wal", "inspect", host.data_dir, "--records", "--json").out)["records"]
    hit = [each for each in records if each["last"]][-1]
    return host.data_dir / "wal" / hit["segment"], hit["offset"] + hit["bytes"] - 1


def damage(host: Host) -> Path:
    """Stop the host, and flip a bit of its log. Returns the segment."""
    host.stop()
    path, at = last_entry(host)
    data = bytearray(path.read_bytes())
    data[at] ^= 1
    path.write_bytes(data)
    return path


def damage_and_repair(host: Host) -> None:
    path = damage(host)
    said = run("wal verify /var/lib/multiraft", status=1, data_dir=host.data_dir)
    said += run("wal repair /var/lib/multiraft", status=1, data_dir=host.data_dir)
    said += run("wal repair /var/lib/multiraft --yes", data_dir=host.data_dir)
    if "missing" in said or "remove" in said or path.name not in said:
        raise Wrong(said)


@mishap()
def lone_store_with_a_damaged_log(lab: Lab) -> str:
    """Bits flip, and the log loses its end. Right: one command brings back all keys each time."""
    (host,) = filled(lab, 1)
    damage_and_repair(host)
    for again in (True, False):
        host.start("--groups", 2)
        host.look("groups/2")
        advice = multiraft("status", "--host", host.http).out + host.log
        if FORCE not in advice or re.search("[Rr]emove", advice):
            raise Wrong(advice)
        if "may be missing" not in (said := run(FORCE, host)):
            raise Wrong(said)
        serves(host)
        host.wait_ready()
        if again:
            host.put("last", bytes(1000))
            host.stop()
            os.truncate(*last_entry(host))
            run("wal repair /var/lib/multiraft --yes", data_dir=host.data_dir)

    host.put("last", bytes(1000))
    damage(host)
    host.start("--groups", 2, settings={"recovery": "salvage"})
    has_stopped(host, 1)
    run(FORCE, host)
    serves(host)

    (scratch,) = lab.hosts(1, "scratch")
    run("snapshot GROUP", host, GROUP=1)
    file = max((host.data_dir / "snapshots" / "1").glob("*.snap"))
    scratch.start("--groups", 1)
    scratch.wait_ready()
    run("remove 1 --yes", scratch)
    run("recover restore 1 --snapshot FILE", scratch, FILE=shutil.copy(file, lab.folder))
    until(lambda: scratch.get("account/ann") == b"7", 30, "the snapshot cannot be read")
    return "it served all keys again, and its snapshot could be read"


@mishap()
def one_of_three_with_a_damaged_log(lab: Lab) -> str:
    """Also its replica of the directory group is damaged. Right: it rebuilds everything, without --join."""
    hosts = filled(lab, 3)
    damage_and_repair(hosts[0])
    hosts[0].start("--groups", 2)
    hosts[0].look("health")
    replicated(hosts, [1, 2, DIRECTORY])
    serves(hosts[0], "stale")
    reports(hosts[0], "HEALTHY")
    hosts[0].wait_ready()
    if f"group={DIRECTORY}" not in "".join(re.findall("rebuilding a stopped.*", hosts[0].log)):
        raise Wrong("the directory group was not damaged")
    return "it rebuilt all replicas"


@mishap(release=True)
def one_of_three_peers_with_a_damaged_log(lab: Lab) -> str:
    """The store has no directory group. Right: it is not forced there, and `cluster init` rebuilds it."""
    hosts = filled(lab, 3, peers=True)
    damage_and_repair(hosts[2])
    hosts[2].start("--groups", 2, peers=hosts)
    hosts[2].look("groups/2")
    run("recover force-new GROUP --yes", hosts[2], status=1, GROUP=2)
    run("cluster init", hosts[0])
    replicated(hosts, [1, 2, DIRECTORY])
    serves(hosts[2], "stale")
    return "it rebuilt all replicas"


@mishap(release=True)
def two_of_three_are_lost_for_good(lab: Lab) -> str:
    """The five steps of "Permanent quorum loss". Right: all keys are served, by a healthy cluster."""
    survivor, *lost = filled(lab, 3)
    serves(survivor, "stale")
    for host in lost:
        host.kill()
    run("group ID --json", survivor, ID=1)

    misses(survivor, 2)
    run(FORCE, survivor)
    serves(survivor)
    new = lab.hosts(2, "new")
    for host in new:
        host.start("--join", survivor.listen)
    for host in lost:
        run("cluster remove ADDRESS", survivor, ADDRESS=host.listen)
    replicated([survivor, *new], [1, 2, DIRECTORY])
    reports(survivor, "HEALTHY")
    return "the cluster was healthy again"


@mishap()
def manually_placed_groups_are_repaired(lab: Lab) -> str:
    """A log is damaged, and later a host is wiped. Right: each joins again, and has all keys."""
    first, wiped, damaged = hosts = filled(lab, 3, peers=True)
    members = {group: damaged.look(f"groups/{group}")["member_id"] for group in (1, 2)}
    damage_and_repair(damaged)
    damaged.start("--groups", 2, peers=hosts)
    for group, member in members.items():
        has_stopped(damaged, group)
        wait_leader([first, wiped], group)
        rejoin(damaged, first, group, member)
    replicated(hosts, [1, 2])
    serves(damaged, "stale")
    shutil.rmtree(damaged.data_dir / "wal" / "backup-1")

    listed = multiraft("create", 7, "--member", f"1={damaged.listen}", "--host", damaged.http)
    if not listed.status or "may have been on this host before its log was damaged" not in listed.error:
        raise Wrong(f"a group is created with a member list: {listed}")
    if (alone := multiraft("create", 7, "--host", damaged.http)).status:
        raise Wrong(f"no group is created without a member list: {alone}")
    run("join GROUP --via ADDRESS", first, GROUP=7, ADDRESS=damaged.listen)
    replicated([damaged, first], [7])

    members = {group: wiped.look(f"groups/{group}")["member_id"] for group in (1, 2)}
    wiped.kill()
    shutil.rmtree(wiped.data_dir)
    wiped.start("--groups", 2, peers=hosts)
    for group in members:
        if "has lost its Raft state" not in (why := has_stopped(wiped, group)):
            raise Wrong(why)
    for group, member in members.items():
        wait_leader([first, damaged], group)
        rejoin(wiped, first, group, member)
    replicated(hosts, [1, 2])
    first.kill()
    serves(wiped)
    return "the two repaired hosts served all keys without the third"


@mishap()
def hosts_of_a_cluster_crash_and_are_lost(lab: Lab) -> str:
    """A host crashes, starts without its volume, is wiped and at last replaced. Right: no key is lost."""
    first, second, victim = hosts = filled(lab, 3)
    groups = [1, 2, DIRECTORY]
    first.lead(2)
    victim.kill()
    volume = victim.data_dir.rename(lab.folder / "volume")
    victim.start("--groups", 2)
    until(lambda: b"another data directory" in victim.ask("GET", "/ready")[1], 60, victim.child.said)
    victim.kill()
    shutil.rmtree(victim.data_dir)
    volume.rename(victim.data_dir)
    victim.start("--join", first.listen)
    serves(victim, "stale")
    reports(victim, "HEALTHY")

    victim.kill()
    shutil.rmtree(victim.data_dir)
    victim.start("--join", first.listen)
    replicated(hosts, groups)
    serves(victim, "stale")

    victim.kill()
    (new,) = lab.hosts(1, "new")
    new.start("--join", first.listen)
    new.wait_ready()
    said = multiraft(
        "host", "replace", victim.listen, "--with", new.http, "--host", first.http, timeout_s=180
    )
    if said.status:
        raise Wrong(f"the host is not replaced: {said}")
    replicated([first, second, new], groups)
    serves(new, "stale")
    reports(first, "HEALTHY")
    return "all keys stayed, and the cluster was healthy again"


@mishap(release=True)
def old_member_returns_after_forcing(lab: Lab) -> str:
    """It still has the old groups. Right: it says so, its state can be saved, and it joins again."""
    survivor, back, lost = filled(lab, 3)
    for host in (survivor, back):
        serves(host, "stale")
    back.kill()
    lost.kill()
    misses(survivor, 2)
    run(FORCE, survivor)
    serves(survivor)
    back.start("--join", survivor.listen)
    back.look("groups/2")
    run(f"remove {DIRECTORY} --yes", back)
    back.stop()
    back.start("--join", survivor.listen)
    back.look("groups/2")
    until(lambda: "has this group at another generation" in back.log, 60, back.child.said)
    for group in (1, 2):
        run("snapshot GROUP", back, GROUP=group)
        shutil.copy(max((back.data_dir / "snapshots" / str(group)).glob("*.snap")), lab.folder)
        run("remove GROUP --yes", back, GROUP=group)
    (new,) = lab.hosts(1, "new")
    new.start("--join", survivor.listen)
    run("cluster remove ADDRESS", survivor, ADDRESS=lost.listen)
    replicated([survivor, back, new], [1, 2, DIRECTORY])
    serves(back, "stale")
    reports(survivor, "HEALTHY")
    return "it got replicas of the recovered groups"


@mishap()
def parts_of_a_data_directory_are_missing(lab: Lab) -> str:
    """The state is missing, or the log. Right: all keys are back with the files, or from the snapshots."""
    (host,) = filled(lab, 1)
    for group in (1, 2):
        run("snapshot GROUP", host, GROUP=group)
    host.stop()
    whole = shutil.copytree(host.data_dir, lab.folder / "whole")
    for missing in (["kv", "snapshots"], ["wal"]):
        for name in missing:
            shutil.rmtree(host.data_dir / name)
        host.start("--groups", 2)
        if "wal" in missing:
            if host.child.wait() != 1 or "wal is missing" not in host.child.said(3):
                raise Wrong(f"it does not say what is missing: {host.child.said(3)}")
        else:
            has_stopped(host, 1)
            host.stop()
        for name in missing:
            shutil.rmtree(host.data_dir / name, ignore_errors=True)
            shutil.copytree(whole / name, host.data_dir / name)
        host.start("--groups", 2)
        serves(host)
        for group in (1, 2):
            run("snapshot GROUP", host, GROUP=group)
        host.stop()
        shutil.rmtree(whole)
        shutil.copytree(host.data_dir, whole)

    shutil.rmtree(host.data_dir / "wal")
    (host.data_dir / "kv").rename(lab.folder / "state")
    (host.data_dir / "host.json").unlink()
    host.start("--join")  # so that it creates no group
    host.look("status")
    for group in (1, 2):
        file = max((host.data_dir / "snapshots" / str(group)).glob("*.snap"))
        run("recover restore GROUP --snapshot PATH", host, GROUP=group, PATH=file)
    serves(host)
    host.stop()
    host.start("--groups", 2)
    serves(host)
    return f"all {len(VALUES)} keys came back each time"


@mishap(release=True)
def row_cannot_be_decoded(lab: Lab) -> str:
    """A row is cut short on one host. Right: `check` names the replica, and a move replaces it."""
    first, second, damaged = hosts = filled(lab, 3)
    serves(damaged, "stale")
    damaged.stop()
    with closing(Rdict(str(damaged.data_dir / "kv"), Options(raw_mode=True))) as rows:
        (row,) = [key for key, _ in rows.items() if key[8:] == b"kaccount/ann"]
        rows[row] = rows[row][:4]
    damaged.start("--join", first.listen)
    damaged.wait_ready()
    replicated(hosts, [1, 2])
    if "not checked" not in (said := run("check", first, status=3)) or damaged.listen not in said:
        raise Wrong(said)
    (new,) = lab.hosts(1, "new")
    new.start("--join", first.listen)
    new.wait_ready()
    others = [first, second, new]
    run("cluster move GROUP --to HOSTS", first, GROUP=1, HOSTS=",".join(each.listen for each in others))
    replicated(others, [1])
    serves(new)
    until(lambda: multiraft("check", "--host", first.http).status == 0, 60, "the replicas do not agree")
    return "the replica was replaced"


@mishap(release=True)
def all_hosts_are_lost(lab: Lab) -> str:
    """A backup and its increment remain. Right: a new cluster has the keys of the increment's moment."""
    page = (DOCS / "backup.md").read_text()
    folders = {f"/backup/{day}": lab.folder / day for day in ("monday", "tuesday")}
    old, *_ = lost = filled(lab, 3)
    run("backup /backup/monday", old, page=page, **folders)
    old.put("since", b"saved")
    run("backup /backup/tuesday --base /backup/monday", old, page=page, **folders)
    old.put("since", b"lost")
    for host in lost:
        host.kill()
        shutil.rmtree(host.data_dir)

    run("verify /backup/tuesday", page=page, **folders)
    first, *others = hosts = lab.hosts(3, "new")
    first.start("--restore", folders["/backup/tuesday"])
    for host in others:
        host.start("--join", first.listen)
    replicated(hosts, [DIRECTORY, 1, 2])
    until(lambda: "in place" in run("cluster status", first, page=page), 90, "the groups are not in place")
    first.kill()
    serves(others[0])
    until(lambda: others[0].get("since") == b"saved", 60, "the increment is missing")
    others[1].put("since", b"restored")
    return "the hosts that joined served the keys of the backup"


@mishap(release=True)
def one_of_three_has_lost_its_state(lab: Lab) -> str:
    """Its log cannot rebuild the state. Right: its members are removed, and it joins again."""
    first, second, emptied = hosts = filled(lab, 3, peers=True)
    members = {group: emptied.look(f"groups/{group}")["member_id"] for group in (1, 2)}
    for group in members:
        run("snapshot GROUP", emptied, GROUP=group)
    emptied.stop()
    for name in ("kv", "snapshots"):
        shutil.rmtree(emptied.data_dir / name)
    emptied.start("--groups", 2, peers=hosts)
    has_stopped(emptied, 1)
    for group, member in members.items():
        wait_leader([first, second], group)
        rejoin(emptied, first, group, member)
    replicated(hosts, [1, 2])
    serves(emptied, "stale")
    first.kill()
    emptied.put("after", b"needs the new member's vote")
    return "the host had all keys again"


@mishap(release=True)
def host_stays_stalled(lab: Lab) -> str:
    """Its log never syncs again. Right: it is killed and replaced, and no key is lost."""
    first, second, stalled = hosts = filled(lab, 3)
    stalled.stop()
    stalled.start("--join", first.listen, **held_syncs(lab, "/wal/"))
    stalled.wait_ready()
    replicated(hosts, [1, 2, DIRECTORY])
    (lab.folder / "hang").touch()
    first.put("during", b"the stall")
    until(lambda: b"Raft log" in stalled.ask("GET", "/ready")[1], 60, "the host does not stall")
    reports(stalled, "FAILING")

    stalled.kill()
    (new,) = lab.hosts(1, "new")
    new.start("--join", first.listen)
    new.wait_ready()
    words = {"10.0.0.3:7001": stalled.listen, "10.0.0.4:8001": new.http}
    page = (DOCS / "operations.md").read_text()
    run("host replace 10.0.0.3:7001 --with 10.0.0.4:8001", first, page=page, **words)
    replicated([first, second, new], [1, 2, DIRECTORY])
    reports(first, "HEALTHY")
    serves(new, "stale")
    until(lambda: new.get("during", "stale") == b"the stall", 60, "a write is missing")
    return "the new host had all keys"


@mishap(release=True)
def two_of_three_with_damaged_logs(lab: Lab) -> str:
    """The third host is forced. Right: the damaged replicas stay until they are removed, and are rebuilt."""
    intact, *damaged = hosts = filled(lab, 3)
    groups = [1, 2, DIRECTORY]
    serves(intact, "stale")
    intact.kill()
    damaged[0].put("later", b"on the damaged hosts only")
    for host in damaged:
        damage_and_repair(host)

    intact.start("--groups", 2)
    for host in damaged:
        host.start("--join", intact.listen)
    for host, group in product(damaged, groups):
        reports(intact, f"group {group} is stopped on {host.listen}")
    run(FORCE, intact)
    serves(intact)
    until(lambda: intact.ask("GET", "/kv/later")[0] == 404, 60, "the intact host has the later write")
    replicated(hosts, [DIRECTORY])
    for host in damaged:
        host.stop()
        shutil.copytree(host.data_dir, lab.folder / f"copy-of-{host.name}")
        host.start("--join", intact.listen)
        for group in (1, 2):
            if "the log was damaged" not in (why := has_stopped(host, group)):
                raise Wrong(why)
            run("remove GROUP --yes", host, GROUP=group)
    replicated(hosts, groups)
    reports(intact, "HEALTHY")
    for host in damaged:
        serves(host, "stale")
    return "the damaged replicas stayed until they were removed, and the cluster was healthy again"
