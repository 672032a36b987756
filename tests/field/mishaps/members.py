"""More hosts than one, that come and go; and what is larger than usual."""

from __future__ import annotations

import os
import signal
import time
from typing import Final

from multiraft.cli.ports import free_ports
from tests.field.lab import Host, Lab, Wrong, until
from tests.field.registry import mishap

MIB: Final = 1 << 20
LARGE: Final = 32 * MIB


def _serves(host: Host, key: str, value: bytes) -> None:
    until(
        lambda: host.get(key) == value, 90, lambda: f"{host.name} does not have {key}: {host.child.said(3)}"
    )


@mishap()
def ended_while_it_joins(lab: Lab) -> str:
    """A host that joins is stopped, killed and moved before it is in. Right: at last it is in."""
    hosts = lab.hosts(3)
    first, joins, last = hosts
    first.start("--groups", 4)
    first.put("key", b"value")
    for number, delay_s in enumerate((0.0, 0.3, 0.6, 1.0, 1.5, 2.5)):
        joins.start("--join", first.listen)
        until(lambda: (joins.data_dir / "wal").exists() or not joins.runs, 60, "no folder is made")
        time.sleep(delay_s)
        if number % 2:
            joins.kill()
        else:
            joins.stop(signal.SIGTERM)
        if number >= 3:
            joins.listen = f"127.0.0.1:{free_ports(1)[0]}"
    joins.start("--join", first.listen)
    joins.wait_ready()
    _serves(joins, "key", b"value")
    last.start("--join", joins.listen)
    last.wait_ready()
    for number, host in enumerate(hosts):
        host.put(f"key{number}", b"%d" % number)
    for host in hosts:
        _serves(host, "key2", b"2")
    return "it joined after six ends, and so did the next one"


@mishap()
def two_of_five_are_lost(lab: Lab) -> str:
    """Of five hosts two are killed under load, and a third moves. Right: writes go on, and all come back."""
    hosts = lab.hosts(5)
    for host in hosts:
        host.start("--groups", 8, peers=hosts)
    for number, host in enumerate(hosts):
        host.put(f"before{number}", b"value")
    for host in hosts[3:]:
        host.kill()
    hosts[0].put("without-two", b"value")
    hosts[2].stop()
    hosts[2].listen = f"127.0.0.1:{free_ports(1)[0]}"
    hosts[2].start("--groups", 8, peers=hosts)
    for number, host in enumerate(hosts[:3]):
        host.put(f"moved{number}", b"value")
    for host in hosts[3:]:
        host.start("--groups", 8, peers=hosts)
    for host in hosts:
        host.wait_ready()
        for key in ("before4", "without-two", "moved2"):
            _serves(host, key, b"value")
    return "writes went on with three of five, one of them at a new address"


@mishap(release=True)
def values_of_32_mib(lab: Lab) -> str:
    """Somebody stores films. Right: refused by name, or, where limits allow it, stored on all hosts."""
    hosts = lab.hosts(3)
    film = os.urandom(LARGE)
    for host in hosts:
        host.start("--groups", 2, peers=hosts)
    hosts[0].put("key", b"value")
    status, said = hosts[0].ask("PUT", "/kv/film", film, timeout=60)
    if status != 413 or b"max_proposal_bytes" not in said:
        raise Wrong(f"a value above the limit is answered {status}: {said[:300]!r}")
    for host in hosts:
        host.stop()
    limits = {"max_proposal_bytes": 128 * MIB, "max_uncommitted_bytes": 256 * MIB}
    for host in hosts:
        host.start("--groups", 2, peers=hosts, settings=limits)
    hosts[1].put("key", b"later")

    last = [(0, b"")]

    def stored() -> bool:
        last[0] = hosts[1].ask("PUT", "/kv/film", film, timeout=120)
        return last[0][0] == 204

    until(stored, 240, lambda: f"it is not stored: {last[0]}; {hosts[1].child.said(3)}")
    hosts[2].kill()
    hosts[2].start("--groups", 2, peers=hosts, settings=limits)
    hosts[2].wait_ready()
    until(lambda: hosts[2].get("film") == film, 90, "another host does not have it")
    hosts[0].put("key", b"last")
    film = film[::-1]
    with lab.slowed(hosts, 0.25):
        until(stored, 240, lambda: f"it is not stored by slow hosts: {last[0]}; {hosts[1].child.said(3)}")
    return "refused by name with the usual limits, stored and replicated with larger ones, by slow hosts too"
