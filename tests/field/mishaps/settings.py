"""What hosts have to agree on: limits, timers and read modes that differ, for a while or for good."""

from __future__ import annotations

import signal
import time
from collections.abc import Sequence

from tests.field.lab import Host, Lab, Wrong, until
from tests.field.registry import mishap

MIB = 1 << 20

OTHER = {
    "tick_interval_s": 0.02,
    "election_ticks": 60,
    "heartbeat_ticks": 20,
    "pre_vote": "false",
    "read_mode": "lease",
    "max_message_bytes": 4096,
    "max_proposal_bytes": 4 * MIB,
    "max_inflight_messages": 2,
    "segment_bytes": MIB,
    "max_log_bytes": 8 * MIB,
    "cache_bytes": 0,
}
"""None of them is the default."""


@mishap()
def limit_raised_on_one_host(lab: Lab) -> str:
    """The leader alone takes larger values, and gets one. Right: it says no, and all groups go on."""
    hosts = lab.hosts(3)
    for host in hosts:
        raised = {"max_proposal_bytes": 8 * MIB} if host is hosts[0] else {}
        host.start("--groups", 2, peers=hosts, settings={"election_ticks": 50, **raised})
    for key in ("k", "%FFk"):
        hosts[0].put(key, b"0")
    hosts[0].lead(groups=2)
    status, said = hosts[0].ask("PUT", "/kv/large", b"x" * 3 * MIB)
    if status != 413:
        raise Wrong(f"a value that the others are not to take is answered {status} {said[:200]!r}")
    began = time.monotonic()
    for key in ("k", "%FFk"):
        hosts[0].put(key, b"1")
    return f"refused, and two writes took {time.monotonic() - began:.1f} s"


@mishap()
def settings_changed_host_by_host(lab: Lab) -> str:
    """Settings are changed on one host after the other, and back. Right: every host answers all the time."""
    hosts = lab.hosts(3)
    for host in hosts:
        host.start("--groups", 4, peers=hosts)
    turn = 0
    for settings in ({}, OTHER, {}):
        for host in hosts:
            if turn >= len(hosts):
                host.stop()
                host.start("--groups", 4, peers=hosts, settings=settings)
            turn += 1
            if turn >= len(hosts):
                _all_write_and_read(hosts, str(turn).encode())
    return f"{3 * (turn - 2)} writes were seen by all"


@mishap()
def leases_with_other_timers(lab: Lab) -> str:
    """The leader's election timeout is ten times the others'; it stands still, and they elect another.

    Right: when it goes on it does not answer from a lease that the others never kept to.
    """
    hosts = lab.hosts(3)
    for host in hosts:
        ticks = 100 if host is hosts[0] else 10
        host.start("--groups", 1, peers=hosts, settings={"read_mode": "lease", "election_ticks": ticks})
    hosts[0].put("key", b"old")
    hosts[0].lead(groups=1)
    until(lambda: hosts[0].get("key") == b"old", 60, "the leader does not answer")
    time.sleep(1)  # until it has its lease
    for host in hosts[1:]:
        host.stop()
        host.start("--groups", 1, peers=hosts, settings={"read_mode": "lease", "election_ticks": 10})
    hosts[0].signal(signal.SIGSTOP)
    try:
        hosts[1].put("key", b"new")
    finally:
        hosts[0].signal(signal.SIGCONT)
    for _ in range(50):
        status, value = hosts[0].ask("GET", "/kv/key")
        if status == 200 and value != b"new":
            raise Wrong(f"the host that stood still answers {value!r} after another value was acknowledged")
    return "it asked the others first"


def _all_write_and_read(hosts: Sequence[Host], value: bytes) -> None:
    for writer in hosts:
        writer.put(f"by-{writer.name}", value)
        for reader in hosts:
            until(
                lambda reader=reader, writer=writer: reader.get(f"by-{writer.name}") == value,  # type: ignore[misc]
                60,
                f"{reader.name} does not see what {writer.name} wrote",
            )
