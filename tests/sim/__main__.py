"""`python -m tests.sim`: run seeds of the simulator, or replay one."""

from __future__ import annotations

import argparse
import logging
import sys
import time

import structlog

from tests.sim.calls import simulate_calls
from tests.sim.cluster import SimulationFailed, simulate
from tests.sim.fleet import simulate_fleet
from tests.sim.fleet_database import simulate_database
from tests.sim.fleet_store import simulate_store
from tests.sim.plan import draw_plan_with_lost_disk
from tests.sim.tenants import simulate_tenants


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim", description=__doc__)
    parser.add_argument("--seed", type=int, help="run this seed alone")
    parser.add_argument("--seeds", type=int, default=100, help="how many seeds to run (100)")
    parser.add_argument("--first", type=int, default=0, help="the first of them (0)")
    parser.add_argument(
        "--clusters", action="store_true", help="clusters that hosts join, and whose groups move"
    )
    parser.add_argument(
        "--lost-disk", action="store_true", help="splits, merges and changes of members, and one lost disk"
    )
    parser.add_argument("--calls", action="store_true", help="every public call of Host and Group")
    parser.add_argument("--tenants", action="store_true", help="every public call of Cluster and its client")
    parser.add_argument("--store", action="store_true", help="the key-value store, with pipelining clients")
    parser.add_argument("--database", action="store_true", help="functions and transactions")
    parser.add_argument("--verbose", action="store_true", help="print every line of the trace")
    parser.add_argument("--lines", type=int, default=60, help="lines of the trace shown with a failure (60)")
    parser.add_argument("--keep-going", action="store_true", help="do not stop at the first failure")
    options = parser.parse_args()
    # What hosts say to operators is about real trouble; here it is made by the thousand.
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    seeds = (
        [options.seed] if options.seed is not None else range(options.first, options.first + options.seeds)
    )
    sink = (lambda line: _say(line)) if options.verbose else None
    failed: list[int] = []
    started = time.perf_counter()
    for seed in seeds:
        began = time.perf_counter()
        try:
            if options.store:
                outcome = simulate_store(seed, sink=sink, lines=options.lines)
            elif options.database:
                outcome = simulate_database(seed, sink=sink, lines=options.lines)
            elif options.calls:
                outcome = simulate_calls(seed, sink=sink, lines=options.lines)
            elif options.tenants:
                outcome = simulate_tenants(seed, sink=sink, lines=options.lines)
            elif options.clusters:
                outcome = simulate_fleet(seed, sink=sink, lines=options.lines)
            else:
                plan = draw_plan_with_lost_disk(seed) if options.lost_disk else None
                outcome = simulate(seed, sink=sink, lines=options.lines, plan=plan)
        except SimulationFailed as error:
            failed.append(seed)
            if options.keep_going:
                _say(str(error).splitlines()[0])
                continue
            _say(str(error))
            break
        _say(f"{outcome} in {time.perf_counter() - began:.2f} s")
    _say(f"{time.perf_counter() - started:.1f} s; failed: {failed or 'none'}")
    return 1 if failed else 0


def _say(line: str) -> None:
    sys.stdout.write(line + "\n")


sys.exit(main())
