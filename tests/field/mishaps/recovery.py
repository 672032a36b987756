"""The procedures of docs/recovery.md, with the commands that it prints, on logs that were collected."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
from pathlib import Path

from multiraft.storage.segment import segment_name
from multiraft.types import DIRECTORY
from tests.cli.helpers import multiraft
from tests.field.lab import Host, Lab, Wrong, all_vote, until
from tests.field.registry import mishap

MANUAL = (Path(__file__).parents[3] / "docs" / "recovery.md").read_text()
VALUES = {"account/ann": b"7", "%F0idle": b"8"}
FORCE = "recover force-new --all --yes"


def run(command: str, host: Host | None = None, status: int = 0, **words: object) -> str:
    """Run a command that the manual has, with `words` in place of its placeholders."""
    if not re.search(rf"multiraft {re.escape(command)}(?! --yes)", MANUAL):
        raise Wrong(f"the manual does not have `multiraft {command}`")
    words["/var/lib/multiraft"] = words.get("data_dir")
    arguments = [words.get(each, each) for each in shlex.split(command)]
    result = multiraft(*arguments, *(["--host", host.http] if host else []))
    if result.status != status:
        raise Wrong(f"`multiraft {command}` gives {result}")
    return result.out


def filled(lab: Lab, count: int, *, peers: bool = False) -> list[Host]:
    """Hosts of a store with two ranges. Each has deleted the first segment of its log."""
    first, *others = hosts = lab.hosts(count)
    for host in hosts:
        host.settings += ["segment_bytes=64KiB", "max_log_bytes=256KiB"]
    first.start("--groups", 2, peers=hosts if peers else None)
    for host in others:
        host.start("--groups", 2, peers=hosts) if peers else host.start("--join", first.listen)
    for key, value in VALUES.items():
        first.put(key, value)
    if others:
        replicated(hosts, [1, 2] if peers else [1, 2, DIRECTORY])

    def is_collected() -> bool:
        first.put("filling", bytes(30_000))
        return not any((each.data_dir / "wal" / segment_name(1)).exists() for each in hosts)

    until(is_collected, 60, "the first segment stays")
    return hosts


def replicated(hosts: list[Host], groups: list[int]) -> None:
    def runs(host: Host, group: int) -> bool:
        status, body = host.ask("GET", f"/admin/groups/{group}")
        return status == 200 and not json.loads(body)["failed"]

    until(
        lambda: all(all_vote(hosts, group) and all(runs(each, group) for each in hosts) for group in groups),
        90,
        lambda: f"replicas are missing: {hosts[-1].child.said(5)}",
    )


def serves(host: Host, consistency: str = "linearizable") -> None:
    until(
        lambda: all(host.get(key, consistency) == value for key, value in VALUES.items()),
        60,
        lambda: f"writes are missing: {host.child.said(5)}",
    )


def last_entry(host: Host) -> tuple[Path, int]:
    """The file and the last byte of the log's last entries."""
    records = json.loads(multiraft("wal", "inspect", host.data_dir, "--records", "--json").out)["records"]
    hit = [each for each in records if each["last"]][-1]
    return host.data_dir / "wal" / hit["segment"], hit["offset"] + hit["bytes"] - 1


def damage_and_repair(host: Host) -> None:
    host.stop()
    path, at = last_entry(host)
    data = bytearray(path.read_bytes())
    data[at] ^= 1
    path.write_bytes(data)
    said = run("wal verify /var/lib/multiraft", status=1, data_dir=host.data_dir)
    said += run("wal repair /var/lib/multiraft", status=1, data_dir=host.data_dir)
    said += run("wal repair /var/lib/multiraft --yes", data_dir=host.data_dir)
    if "missing" in said or "remove" in said or path.name not in said:
        raise Wrong(said)


@mishap()
def lone_store_with_a_damaged_log(lab: Lab) -> str:
    """A bit flips, and later the log loses its end. Right: one command brings back all keys each time."""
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

    def are_lost() -> bool:
        return sum((each["silent_s"] or 0) > 10.5 for each in survivor.look("health")["hosts"]) == 2

    until(are_lost, 60, "nobody is missed")
    run(FORCE, survivor)
    serves(survivor)
    new = lab.hosts(2, "new")
    for host in new:
        host.start("--join", survivor.listen)
    for host in lost:
        run("cluster remove ADDRESS", survivor, ADDRESS=host.listen)
    replicated([survivor, *new], [1, 2, DIRECTORY])
    until(lambda: multiraft("status", "--host", survivor.http).status == 0, 60, "it stays degraded")
    return "the cluster was healthy again"
