"""One run: clients, faults and range changes at the same time, and then the checks.

A run fails, and keeps its data and logs, unless:

- reads, snapshots and writes of append-only lists have no dependency cycle, real-time order included
  (`--stale-reads` plants one), also where only a watch or a lock protects the list, and fencing tokens
  rise;
- a client that has keys to itself gets the answers of a dictionary, and a repeated keyed write changes
  nothing;
- once a caller has learned that a range is dropped, it answers nobody;
- counters match their acknowledged increments, also when these are repeated with an idempotency key;
- every audit of a bank finds its total;
- every full or incremental backup restores to that total, and to lists of one moment during the backup;
- the change feed has each change once and in order, and replaying it gives the final state;
- while a fault affects one host, no other host raises `OutcomeUnknown`, and none does for a cut link.
  With `--tenants` that holds only for proposals with an idempotency key;
- no host crashes, and in the end every range has three replicas and no lock.
"""

import signal
import time
from collections import Counter
from itertools import pairwise
from random import Random

import trio

from multiraft.testing.simulator.world import Violation
from tests.nemesis.database import DatabaseLoad
from tests.nemesis.faults import FAULTS, cut_off
from tests.nemesis.hosts import TIMEOUT_S
from tests.nemesis.tenants import Tenants
from tests.sim.linearizability import Outcome

SETTINGS = {"gone_after_s": 10, "ready_after_s": 1, "spread_s": 1, "merge_after_s": 0}
CALM_S = 3
"""Between two faults. Hosts get this long to reconnect."""
EVIDENCE = ("splits", "merges", "moves")
"""A run that has none of one of these, or of its workload's, shows nothing."""


def say(*words):
    print(time.strftime("%H:%M:%S"), *words, flush=True)  # noqa: T201 - a command line


class Run:
    def __init__(self, cluster, options):
        self.cluster, self.options = cluster, options
        self.clients = (Tenants if options.tenants else DatabaseLoad)(
            cluster, self._random("clients"), options
        )
        self.counts, self.clients.backlog_max = self.clients.outcomes, options.backlog
        self._stop = trio.Event()
        self._outages = []
        """Hosts that may have been unable to reach a leader, from when and until when."""

    def _random(self, name):
        return Random(f"{self.options.seed}/{name}")

    async def run(self):
        cluster, first = self.cluster, self.cluster.hosts[0]
        await first.require("configure", SETTINGS)
        await cluster.wait_healthy()
        await self.clients.start()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.clients.run, self.options.rate, self._stop)
            nursery.start_soon(self._count_moves)
            nursery.start_soon(self._keep_checking, self._random("checks"))
            for number in range(2):
                nursery.start_soon(self._reshape, self._random(f"operator {number}"))
            await self._inject_faults(self._random("faults"))
            self.clients.backlog_max = 8  # at a fixed rate, a slow machine would never catch up
            before = None
            while missing := self._missing():
                if missing != before:  # a slow machine takes longer, but gets on
                    before, nursery.cancel_scope.relative_deadline = missing, TIMEOUT_S
                await trio.sleep(0.2)
            nursery.cancel_scope.relative_deadline = TIMEOUT_S
            self._stop.set()
        if nursery.cancel_scope.cancelled_caught:
            raise Violation(f"no progress for {TIMEOUT_S} s after the last fault: no {self._missing()}")
        await cluster.wait_healthy()
        await self._check()

    def _missing(self):
        """What the run has yet to show."""
        missing = [each for each in EVIDENCE + self.clients.EVIDENCE if not self.counts[each]]
        if self.options.every_call:
            made = {name for file in self.cluster.folder.glob("*/calls") for name in file.read_text().split()}
            missing += sorted(self.clients.CALLS - made)
        return missing

    async def _inject_faults(self, random):
        cluster, options = self.cluster, self.options
        self._until, names = trio.current_time() + options.seconds, []
        signal.signal(signal.SIGUSR1, lambda *_: setattr(self, "_until", 0))
        await trio.sleep(CALM_S)
        while trio.current_time() < self._until or self.counts["faults"] < len(options.faults):
            names = names or random.sample(options.faults, len(options.faults))
            fault, began = FAULTS[names.pop()], trio.current_time()
            victim, *others = random.sample(cluster.hosts, len(cluster.hosts))
            seconds, before = options.fault_seconds * random.uniform(0.3, 1), Counter(self.counts)
            say(f"{fault.__name__} {victim} for {seconds:.1f} s")
            with trio.move_on_after(seconds):
                await fault(cluster, Random(random.random()), victim, others)
                await trio.sleep_forever()
            cluster.heal()
            await cluster.wait_ready()
            await trio.sleep(CALM_S)
            self._outages.append((cut_off(fault, victim, others), began, trio.current_time()))
            say("   ", dict(self.counts - before), *self._unexplained(since=began)[:1])
            self.counts["faults"] += 1

    async def _reshape(self, random):
        hosts = self.cluster.hosts
        while not self._stop.is_set():
            await trio.sleep(random.uniform(0.2, 1.5))
            host = random.choice(hosts)
            outcome, status = await host.ask("status")
            if outcome is not Outcome.DONE:
                continue
            pairs = [*pairwise(status[0])]
            if len(pairs) < random.randint(2, 12):
                outcome, _ = await host.ask("reshape", "split", key := self.clients.boundary(random))
                self.counts["splits"] += outcome is Outcome.DONE
                if random.random() < 0.5:  # before the planner moves the two apart
                    outcome, _ = await host.ask("reshape", "merge", key)
                    self.counts["merges"] += outcome is Outcome.DONE
                continue
            together = [(left, right) for left, right in pairs if left[2] == right[2]]
            (_, _, left_hosts), (right, start, right_hosts) = random.choice(together * 3 + pairs)
            if random.random() < 0.2:
                await host.ask("reshape", "move", right, [each.address for each in random.sample(hosts, 3)])
            elif left_hosts == right_hosts:
                outcome, _ = await host.ask("reshape", "merge", start)
                self.counts["merges"] += outcome is Outcome.DONE
            elif len(left_hosts) == 3:
                await host.ask("reshape", "move", right, left_hosts)

    async def _count_moves(self):
        """A request to move only sets a target, so count the ranges that have arrived."""
        places = {}
        while not self._stop.is_set():
            await trio.sleep(0.5)
            outcome, status = await self.cluster.hosts[0].ask("status")
            for id_, _, hosts in status[0] if outcome is Outcome.DONE else ():
                if len(hosts) == 3:
                    self.counts["moves"] += places.get(id_, hosts) != hosts
                    places[id_] = hosts

    async def _check_replicas(self, host, group):
        """Whether all replicas were compared."""
        outcome, result = await host.ask("check", group)
        verdict = result.verdict if outcome is Outcome.DONE else None
        if verdict == "mismatch":
            raise Violation(f"replicas differ: {result}")
        self.counts["checks"] += verdict == "consistent"
        return verdict == "consistent"

    async def _keep_checking(self, random):
        while not self._stop.is_set():
            await trio.sleep(1)
            with trio.move_on_after(CALM_S):
                outcome, status = await (host := random.choice(self.cluster.hosts)).ask("status")
                if outcome is Outcome.DONE and status[0]:
                    await self._check_replicas(host, random.choice(status[0])[0])

    async def _check_all_replicas(self):
        host, passed = self.cluster.hosts[0], set()
        with trio.fail_after(TIMEOUT_S):
            while left := {each[0] for each in (await host.require("status"))[0]} - passed:
                passed |= {group for group in left if await self._check_replicas(host, group)}

    def _unexplained(self, since=0):
        return [
            f"unknown outcome at connected host {host} after {ended - called:.1f} s: {error}"
            for host, called, ended, error in self.clients.unknown
            if ended >= since
            and not any(
                (host in hosts or not host.is_embedded) and called < end and start < ended
                for hosts, start, end in self._outages
            )
        ]

    async def _check(self):
        hosts = self.cluster.hosts
        final, *others = [await host.require("dump") for host in hosts]
        if any(each != final for each in others):
            raise Violation("the hosts read different final states")
        await self.clients.check(final)
        await self._check_all_replicas()
        await self.clients.finish()
        say("the history is consistent; errors:", dict(self.clients.errors))
        found = self._unexplained() + self.cluster.overdue
        found += [f"{host.log} has a traceback" for host in hosts if "Traceback" in host.log.read_text()]
        if found:
            raise Violation("\n".join(found[:20]))
