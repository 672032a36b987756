"""What the tests of docs/recovery.md share: its commands, and hosts whose logs were collected."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Callable, Sequence
from pathlib import Path

from multiraft.storage.segment import segment_name
from multiraft.types import DIRECTORY
from tests.cli.helpers import multiraft
from tests.field.lab import Host, Lab, Wrong, all_vote, until

SMALL_LOG = ["segment_bytes=64KiB", "max_log_bytes=256KiB"]
DOCS = Path(__file__).parents[2] / "docs"
MANUAL = (DOCS / "recovery.md").read_text()
VALUES = {"account/ann": b"7", "%F0idle": b"8"}
FORCE = "recover force-new --all --yes"


def run(command: str, host: Host | None = None, status: int = 0, page: str = MANUAL, **words: object) -> str:
    """Run a command that the manual has, with `words` in place of its placeholders."""
    if not re.search(rf"multiraft {re.escape(command)}(?! --yes)", page):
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
        host.settings += SMALL_LOG
    first.start("--groups", 2, peers=hosts if peers else None)
    for host in others:
        host.start("--groups", 2, peers=hosts) if peers else host.start("--join", first.listen)
    for key, value in VALUES.items():
        first.put(key, value)
    if others:
        replicated(hosts, [1, 2] if peers else [1, 2, DIRECTORY])
    collect(hosts)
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


def is_collected(data_dir: Path) -> bool:
    names = {each.name for each in (data_dir / "wal").glob("*.wal")}
    return bool(names) and segment_name(1) not in names


def collect(hosts: Sequence[Host], write: Callable[[], object] | None = None) -> None:
    """Write until each host has deleted the first segment of its log, as any that has run for a while."""

    def are_collected() -> bool:
        for _ in range(3):
            write() if write else hosts[0].put("filling", bytes(30_000))
        return all(is_collected(each.data_dir) for each in hosts)

    until(are_collected, 90, "the first segment stays")


def reports(host: Host, verdict: str) -> None:
    """Until `multiraft status` says so."""
    last = [""]

    def says_so() -> bool:
        last[0] = multiraft("status", "--host", host.http).out
        return verdict in last[0]

    until(says_so, 90, lambda: f"{host.name} does not report {verdict}: {last[0]}")


def misses(host: Host, count: int) -> None:
    """Until so many hosts have been silent for as long as `force-new --all` demands."""

    def are_lost() -> bool:
        return sum((each["silent_s"] or 0) > 10.5 for each in host.look("health")["hosts"]) == count

    until(are_lost, 60, "nobody is missed")


def has_stopped(host: Host, group: int) -> str:
    """Until the host's replica has stopped. Returns why."""
    return until(lambda: host.look(f"groups/{group}")["failed"], 60, f"group {group} runs on {host.name}")


def rejoin(host: Host, other: Host, group: int, member: int) -> None:
    """Replace a stopped member of a manually placed group."""
    run("members remove GROUP MEMBER", other, GROUP=group, MEMBER=member)
    run("remove GROUP --yes", host, GROUP=group)
    run("join GROUP --via ADDRESS", host, GROUP=group, ADDRESS=other.listen)
