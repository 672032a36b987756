"""Where hosts are: new addresses, swapped ones, and lists that still have the old ones."""

from __future__ import annotations

from collections.abc import Sequence

from multiraft.cli.ports import free_ports
from tests.field.lab import Host, Lab, until
from tests.field.registry import mishap


def begin(lab: Lab) -> list[Host]:
    """Three hosts that have a key, and are stopped again."""
    hosts = lab.hosts(3)
    for host in hosts:
        host.start("--groups", 1, peers=hosts)
    for host in hosts:
        host.put(host.name, b"before")
    for host in hosts:
        host.stop()
    return hosts


def go_on(hosts: Sequence[Host], peers: Sequence[Host | str]) -> None:
    """Raises: Wrong when one of them does not get its keys, or takes none."""
    for host in hosts:
        host.start("--groups", 1, peers=peers)
    for host in hosts:
        host.put(host.name, b"after")


@mishap(release=True)
def all_hosts_moved(lab: Lab) -> str:
    """All three come back at new addresses, with a new list. Right: they have a leader, and take writes."""
    hosts = begin(lab)
    for host, other in zip(hosts, lab.hosts(3, "elsewhere"), strict=True):
        host.listen = other.listen
    go_on(hosts, hosts)
    return "they find each other by the new list"


@mishap()
def joined_hosts_all_moved(lab: Lab) -> str:
    """Hosts that joined all come back elsewhere, and know where the first one is. Right: all serve."""
    hosts = lab.hosts(4)
    first = hosts[0]
    first.start("--groups", 4)
    first.put("key", b"value")
    for host in hosts[1:]:
        host.start("--join", first.listen)
        host.wait_ready()
    for host in hosts:
        host.kill()
        host.listen = f"127.0.0.1:{free_ports(1)[0]}"
    first.start("--groups", 4)
    for host in hosts[1:]:
        host.start("--join", first.listen)
    for host in hosts:
        until(lambda host=host: host.get("key") == b"value", 90, lambda host=host: host.child.said(3))  # type: ignore[misc]  # no capture of it
    hosts[3].put("key", b"later")
    return "they find each other by the first one, and by the table"


@mishap()
def swapped_addresses(lab: Lab) -> str:
    """Two hosts come back at each other's address; the list is the same. Right: all three take writes."""
    hosts = begin(lab)
    hosts[1].listen, hosts[2].listen = hosts[2].listen, hosts[1].listen
    go_on(hosts, hosts)
    return "each is found at the other's address"


@mishap()
def moved_with_the_old_list(lab: Lab) -> str:
    """One host comes back at a new address with the old list. Right: it works, and is told so."""
    hosts = begin(lab)
    old = [host.listen for host in hosts]
    hosts[0].listen = lab.hosts(1, "elsewhere")[0].listen
    go_on(hosts, old)
    until(
        lambda: "is not in --peers" in hosts[0].log,
        60,
        "nobody says that the host is not in its own list",
    )
    return "it is found, and its log says what is wrong"
