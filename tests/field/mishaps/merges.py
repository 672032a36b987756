"""Hosts end while ranges merge: the procedures of docs/recovery.md."""

from __future__ import annotations

from tests.field.lab import Host, Lab, Wrong, until
from tests.field.manual import FORCE, VALUES, filled, misses, replicated, run, serves
from tests.field.registry import mishap
from tests.field.syncs import held_syncs


def _interrupted(lab: Lab) -> list[Host]:
    """A cluster of which only the first host runs. Its group 2 is frozen, and its group 1 has to decide."""
    survivor, *others = hosts = filled(lab, 3)
    flag = lab.folder / "hang"
    for host in others:
        host.stop()
        # With such syncs a transfer of leadership would start elections that never end.
        options = "--join", survivor.listen, "--set", "balance_leaders=false"
        host.start(*options, **held_syncs(lab, "/wal/", at_most_s=2))
        host.wait_ready()
    replicated(hosts, [1, 2])
    survivor.lead(2)
    serves(survivor)
    flag.touch()
    merge = lab.command("merge", 1, 2, "--host", survivor.http)

    def is_undecided() -> bool:
        left = survivor.look("groups/1")
        return bool(survivor.look("groups/2")["frozen"]) and left["last_index"] > left["commit"]

    until(is_undecided, 60, merge.said)
    for host in others:
        host.kill()
    merge.kill()
    flag.unlink()
    return hosts


@mishap()
def quorum_is_lost_during_a_merge(lab: Lab) -> str:
    """The hosts are lost for good. Right: one run of `force-new --all` brings back all keys."""
    survivor, *_ = _interrupted(lab)
    misses(survivor, 2)
    if "frozen" not in (said := run("group RIGHT", survivor, RIGHT=2)):
        raise Wrong(f"nothing shows the merge: {said}")
    run(FORCE, survivor)
    return _goes_on(survivor)


@mishap(release=True)
def range_stays_frozen_until_its_hosts_return(lab: Lab) -> str:
    """The hosts come back much later. Right: the log says what is stuck, and the merge ends by itself."""
    survivor, *others = _interrupted(lab)
    until(lambda: "a merge is stuck" in survivor.log, 120, "the log does not mention the merge")
    if '"keys"' not in (said := run("group LEFT --json", survivor, LEFT=1)):
        raise Wrong(said)
    for host in others:
        host.start("--join", survivor.listen)
    return _goes_on(survivor)


def _goes_on(host: Host) -> str:
    serves(host)
    for key in VALUES:
        host.put(key, b"later")
    if host.look("groups/1")["keys"]["end"] is not None:
        return "the right group thawed, and all keys were served"
    until(lambda: host.ask("GET", "/admin/groups/2")[0] != 200, 60, "the right group stays")
    return "the merge completed, and all keys were served"
