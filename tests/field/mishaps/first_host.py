"""The first host of a cluster that others have joined: it has nobody to join, and may lose what it had."""

from __future__ import annotations

import shutil

from multiraft.types import DIRECTORY
from tests.field.lab import Host, Lab, Wrong, all_vote, until
from tests.field.mishaps.identity import KEY, VALUE, not_denied, reason, serves
from tests.field.registry import mishap


def joined(lab: Lab) -> list[Host]:
    """The first host, and two that have joined it. All have the key, and any two are a quorum."""
    hosts = lab.hosts(3)
    first, *others = hosts
    first.start()
    first.put(KEY, b"old")
    for host in others:
        host.start("--join", first.listen)
    for host in others:
        host.wait_ready()
    _all_have_it(hosts)
    return hosts


def _all_have_it(hosts: list[Host]) -> None:
    until(lambda: all_vote(hosts, 1), 60, "the new hosts get no copy that votes")
    until(lambda: all_vote(hosts, DIRECTORY), 60, "the new hosts get no vote in the directory group")
    hosts[0].put(KEY, VALUE)
    until(lambda: all(each.get(KEY, "stale") == VALUE for each in hosts), 60, "a copy lags behind")


def _waits(first: Host) -> None:
    """It denies nothing, and says whom to join."""
    reason(first, "another data directory", "--join")
    not_denied([first], 2)
    status, why = first.ask("GET", "/ready")
    if status != 503 or b"--join" not in why:
        raise Wrong(f"probes send it clients: {status} {why!r}")


@mishap()
def first_host_loses_its_folder(lab: Lab) -> str:
    """Its old command has no --join. Right: it begins no second store, and says how to get its place back."""
    hosts = joined(lab)
    first, *others = hosts
    first.kill()
    shutil.rmtree(first.data_dir)
    serves(others[0])
    first.start()
    _waits(first)
    for host in others:
        serves(host)
    first.stop()
    first.start("--join", others[0].listen)
    serves(first)
    _all_have_it(hosts)
    return "it waited, said whom to join, and got its copies again"


@mishap()
def first_host_is_back_before_the_others(lab: Lab) -> str:
    """After a power cut its volume is not mounted, and the others come later. Right: it gives way to them."""
    hosts = joined(lab)
    first, *others = hosts
    for host in hosts:
        host.kill()
    first.data_dir.rename(lab.folder / "unmounted")
    first.start()
    first.wait_ready()
    for host in others:
        host.start("--join", first.listen)
    _waits(first)
    first.stop()
    shutil.rmtree(first.data_dir)
    (lab.folder / "unmounted").rename(first.data_dir)
    first.start()
    serves(first)
    return "it gave way as soon as they were there, and goes on with its volume"


@mishap()
def another_store_at_the_address(lab: Lab) -> str:
    """A store of its own moves to the address of a dead host. Right: it stops, and keeps its keys."""
    hosts = joined(lab)
    first, *others = hosts
    (own,) = lab.hosts(1, "own")
    own.start()
    own.put("own", b"1")
    own.stop()
    first.kill()
    address, own.listen = own.listen, first.listen
    own.start()
    if not own.child.wait() or "knows this host by another data directory" not in own.child.said():
        raise Wrong(f"it does not say what is wrong: {own.child.said(3)}")
    own.listen = address
    own.start()
    until(lambda: own.get("own") == b"1", 60, lambda: f"it lost its keys: {own.ask('GET', '/kv/own')}")
    for host in others:
        serves(host)
    until(
        lambda: any("came back with a different data directory" in host.log for host in others),
        60,
        "the cluster does not say who is there",
    )
    return "it stopped, and serves its own keys at its own address"


@mishap()
def joined_with_keys_of_its_own(lab: Lab) -> str:
    """A host that has a store is told to join another one. Right: they stay apart, and it says why."""
    one, other = lab.hosts(2)
    for host in (one, other):
        host.start()
        host.put(KEY, host.name.encode())
    other.stop()
    other.start("--join", one.listen)
    reason(other, "groups of its own")
    if one.get(KEY) != one.name.encode():
        raise Wrong("the other store has changed")
    other.stop()
    other.start()
    until(lambda: other.get(KEY) == other.name.encode(), 60, "its own keys are gone")
    return "it was not let in, and said why"


@mishap()
def first_host_from_before_the_others_came(lab: Lab) -> str:
    """It gets a backup from when it was alone. Right: its old keys are never served, and the others go on."""
    (first, *others) = hosts = lab.hosts(3)
    first.start()
    first.put(KEY, b"old")
    first.stop()
    shutil.copytree(first.data_dir, lab.folder / "backup")
    first.start()
    for host in others:
        host.start("--join", first.listen)
    for host in others:
        host.wait_ready()
    _all_have_it(hosts)
    first.stop()
    shutil.rmtree(first.data_dir)
    (lab.folder / "backup").rename(first.data_dir)
    first.start()
    until(lambda: not first.runs, 60, lambda: f"a host from before runs: {first.ask('GET', f'/kv/{KEY}')}")
    if "is a copy or an old backup" not in first.child.said():
        raise Wrong(f"it does not say what is wrong: {first.child.said(3)}")
    for host in others:
        serves(host)
    return "it was refused by the others, and ended by name"
