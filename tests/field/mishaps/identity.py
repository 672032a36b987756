"""Who belongs together: lists that differ, folders that were lost, one host that becomes three."""

from __future__ import annotations

import shutil
import time

from tests.field.lab import Host, Lab, Wrong, until, wait_leader
from tests.field.registry import mishap

KEY, VALUE = "key", b"acknowledged"


def serve(hosts: list[Host], *flags: object, peers: list[Host] | None = None) -> None:
    for host in hosts:
        host.start("--groups", 1, *flags, peers=hosts if peers is None else peers)


def not_denied(hosts: list[Host], seconds: float) -> None:
    """Raises: Wrong when one of `hosts` says that the key does not exist, or has another value."""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        for host in hosts:
            status, body = host.ask("GET", f"/kv/{KEY}", timeout=3)
            if status == 404 or (status == 200 and body != VALUE):
                raise Wrong(f"{KEY} was acknowledged, and {host.name} says {status} {body!r}")
        time.sleep(0.1)


def reason(host: Host, *words: str) -> None:
    """Until a request for a key is answered by what is wrong, in these words."""
    last = [(0, b"")]

    def said() -> bool:
        last[0] = host.ask("GET", f"/kv/{KEY}", timeout=30)  # who starts lets clients wait for a while
        return last[0][0] == 503 and all(word in last[0][1].decode() for word in words)

    until(said, 60, lambda: f"{host.name} does not say {words}: {last[0]}")


def serves(host: Host) -> None:
    until(lambda: host.get(KEY) == VALUE, 60, f"{host.name} does not serve the keys of its group")


def forgot(host: Host) -> None:
    """Until its group says that it is stopped, and why."""

    def named() -> bool:
        return "has lost its Raft state" in (host.look("groups/1")["failed"] or "")

    until(named, 60, f"{host.name} does not say that it lost its folder")


@mishap()
def one_host_is_to_become_three(lab: Lab) -> str:
    """The new hosts come while the old one is down. Right: none denies its keys, all name what is wrong."""
    hosts = lab.hosts(3)
    old, *new = hosts
    old.start("--groups", 1)
    old.put(KEY, VALUE)
    old.stop()
    serve(new, peers=hosts)
    for host in new:
        reason(host, old.listen, "does not answer")
    not_denied(new, 2)
    old.start("--groups", 1, peers=hosts)
    for host in new:
        reason(host, old.listen, "must join")
    not_denied(hosts, 2)
    serves(old)
    old.put("new", b"1")
    if not any("tried to bootstrap" in warning for warning in old.look("groups/1")["warnings"]):
        raise Wrong("the old host does not say what is wrong")
    for host in new:
        host.stop()
        host.start("--groups", 1, "--join")
        host.look("status")
        done, said = host.call("groups/1/join", via=old.listen)
        if not done:
            raise Wrong(f"{host.name} cannot join: {said}")
        serves(host)
    return "the new hosts wait, say why, and join when they are told to"


@mishap()
def lists_that_differ(lab: Lab) -> str:
    """One host is in the lists of two clusters. Right: the first one goes on, the second names it."""
    a, b, c, d, e = lab.hosts(5)
    serve([a, b, c], peers=[a, b, c])
    for host in (a, b, c):
        host.put(KEY, VALUE)
    serve([d, e], peers=[c, d, e])
    for host in (d, e):
        reason(host, c.listen, a.listen)
    not_denied([a, b, c], 2)
    d.stop()
    e.stop()
    serve([d, e], peers=[d, e])
    d.put(KEY, b"another")
    not_denied([a, b, c], 1)
    return "the first cluster goes on, the second one names the host, and runs without it"


@mishap()
def a_list_without_a_host(lab: Lab) -> str:
    """Of three hosts, one was given a list of two. Right: nothing begins, and each names the difference."""
    hosts = lab.hosts(3)
    serve(hosts[:2], peers=hosts)
    hosts[2].start("--groups", 1, peers=hosts[1:])
    for host in hosts:
        reason(host, "is configured with other hosts")
    hosts[2].stop()
    hosts[2].start("--groups", 1, peers=hosts)
    for host in hosts:
        host.put(KEY, VALUE)
    return "nothing was begun before the lists were the same"


@mishap()
def a_majority_lost_its_folders(lab: Lab) -> str:
    """Two of three start with empty folders, while the third is down. Right: no key is denied."""
    hosts = lab.hosts(3)
    serve(hosts)
    left, *wiped = hosts
    for host in hosts:
        host.put(KEY, VALUE)
    left.lead(groups=1)
    for host in hosts:
        host.stop()
    for host in wiped:
        shutil.rmtree(host.data_dir)
    serve(wiped, peers=hosts)
    for host in wiped:
        reason(host, left.listen, "does not answer")
    not_denied(wiped, 3)
    left.start("--groups", 1, peers=hosts)
    for host in wiped:
        forgot(host)
    not_denied(hosts, 2)
    for host in wiped:  # what they know now outlives a restart, with the witness away
        host.stop()
    left.stop()
    serve(wiped, peers=hosts)
    not_denied(wiped, 4)
    left.start("--groups", 1, peers=hosts)
    left.look("status")
    done, said = left.call("groups/1/force-new")
    if not done:
        raise Wrong(f"the host that is left cannot go on alone: {said}")
    serves(left)
    return "the two wait for the third, then stop by name; it goes on alone when it is told to"


@mishap()
def removed_host_comes_back(lab: Lab) -> str:
    """A host was removed while it was down. Right: no old keys, and ready only if it serves."""
    hosts = lab.hosts(3)
    serve(hosts)
    for host in hosts:
        host.put(KEY, b"old")
    left, other, gone = hosts
    gone.stop()
    wait_leader([left, other], 1)
    remove = lab.command("members", "remove", 1, gone.listen, "--host", left.http)
    if remove.wait():
        raise Wrong(f"it cannot be removed: {remove.said(3)}")
    left.put(KEY, VALUE)
    serve([gone], peers=hosts)
    last: list[tuple[int, bytes]] = []

    def is_honest() -> bool:
        last[:] = gone.ask("GET", "/ready"), gone.ask("GET", f"/kv/{KEY}")
        (ready, why), (status, value) = last
        if status == 200 and value != VALUE:
            raise Wrong(f"a removed host serves {value!r}")
        return status == 200 if ready == 200 else b"was removed from" in why

    until(is_honest, 60, lambda: f"probes send it clients that it does not serve: {last}")
    left.put(KEY, VALUE)
    return f"its probe says {last[0][0]}, it answers {last[1][0]}, and the others go on"
