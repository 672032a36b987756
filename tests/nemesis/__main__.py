"""Run real hosts under faults while ranges split, merge and move, and check the history."""

import argparse
import gc
import shutil
import sys
import tempfile
from pathlib import Path

import trio

from multiraft.secret import new_secret
from multiraft.testing.simulator.world import Violation
from tests.nemesis.faults import FAULTS
from tests.nemesis.hosts import CAN_STALL, TIGHT_BUDGET, open_hosts
from tests.nemesis.run import Run, say


def positive(text):
    if not 0 < float(text) < float("inf"):
        raise ValueError(text)
    return float(text)


def parse():
    parser = argparse.ArgumentParser(
        "python -m tests.nemesis", description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter
    )
    add = parser.add_argument
    add("--seed", type=int, default=1, help="fixes the faults and their victims, but not the timing")
    add(
        "--seconds",
        type=positive,
        default=180,
        help="duration, or until SIGUSR1; each fault runs once at least",
    )
    add("--rate", type=positive, default=30, help="requests started per second")
    add("--backlog", type=positive, default=float("inf"), help="requests in flight at which no more start")
    add("--hosts", type=int, default=4, choices=range(4, 13), help="number of hosts")
    add("--faults", nargs="+", default=[*FAULTS], choices=FAULTS, metavar="FAULT", help="faults to inject")
    add("--fault-seconds", type=positive, default=15, help="longest duration of a fault")
    add("--leader-wait", type=positive, default=10, help="leader_wait_s of the hosts")
    add("--tenants", action="store_true", help="run open_cluster with explicit ranges, not a database")
    add("--tight-budget", action="store_true", help="the log's budget acts all the time")
    add("--cleartext", action="store_true", help="the hosts have no secret")
    add("--every-call", action="store_true", help="go on until each public call has been made")
    add("--stale-reads", action="store_true", help="plant an anomaly, which the check must find")
    return parser.parse_args()


async def run(folder, options):
    fields = {"ranges": "explicit"} if options.tenants else {}
    host_fields = {"leader_wait_s": options.leader_wait} | (TIGHT_BUDGET if options.tight_budget else {})
    if not options.cleartext:
        (folder / "secret").write_text(new_secret())
        host_fields["secret_file"] = str(folder / "secret")
    async with open_hosts(folder, options.hosts, fields, **host_fields) as cluster:
        await (nemesis := Run(cluster, options)).run()
    return dict(nemesis.counts)


def main():
    options, folder = parse(), Path(tempfile.mkdtemp(prefix="nemesis-"))
    say(f"Data and logs are in {folder}, and are kept after a failure.")
    gc.set_threshold(10_000, 10, 10_000)  # a full collection would stop all proxies, which no fault explains
    if not CAN_STALL:
        say("Disks are not stalled: that needs Linux and a C compiler.")
    try:
        counts = trio.run(run, folder, options)
    except BaseExceptionGroup as group:
        error = group.subgroup(Violation)
        if error is None:
            raise
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        say(f"FAIL: seed {options.seed}, {error}")
        return 1
    shutil.rmtree(folder)
    say(f"OK: seed {options.seed}, {counts}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
