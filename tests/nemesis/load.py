"""What all workloads share: the choice of a host, the rate, and the count of outcomes."""

from collections import Counter, defaultdict

import trio

from multiraft.testing.simulator.world import Violation
from tests.sim.linearizability import Outcome

IN_FLIGHT_MAX = 50
"""For each host."""


class Load:
    """Requests start at a fixed mean rate, however long the earlier ones take."""

    backlog_max = float("inf")
    """No workload starts while this many requests are in flight."""

    def __init__(self, hosts, random):
        self.hosts, self.random = [*hosts], random
        self.outcomes, self.errors = Counter(), Counter()
        self.unknown = []
        """Host, start, end and error of each request with an unknown outcome that only a fault explains."""
        self._in_flight, self._decks = Counter(), defaultdict(list)

    def draw(self, deck, choices):
        """Like `random.choice`, but each place in `choices` comes up once before any is repeated."""
        if not (places := self._decks[deck]):
            places += self.random.sample(range(len(choices)), len(choices))
        return choices[places.pop()]

    def is_retried(self, *_request):
        """Whether its host repeats the request until the outcome is known."""
        return True

    async def repeat(self, workloads, rate, stop):
        async with trio.open_nursery() as nursery:
            while not stop.is_set():
                await trio.sleep(self.random.expovariate(rate))
                if sum(self._in_flight.values()) < self.backlog_max:
                    nursery.start_soon(self.draw("workloads", workloads))

    async def ask(self, name, *arguments, embedded=False):
        host = self.random.choice([each for each in self.hosts if each.is_embedded or not embedded])
        called = trio.current_time()
        if not host.ready or self._in_flight[host] >= IN_FLIGHT_MAX:
            return Outcome.FAILED, "Skipped()"
        self._in_flight[host] += 1
        outcome, result = await host.ask(name, *arguments)
        self._in_flight[host] -= 1
        self.outcomes[outcome.name.lower()] += 1
        self.outcomes["connected"] += not host.is_embedded and outcome is Outcome.DONE
        if outcome is not Outcome.DONE:
            self.errors[result.partition("(")[0]] += 1
        if outcome is Outcome.UNKNOWN and self.is_retried(name, *arguments):
            self.unknown.append((host, called, trio.current_time(), f"{name}{arguments}: {result}"))
        return outcome, result

    async def insist(self, *request, **options):
        """Repeat a read or a keyed write on any host until it succeeds, and return its result."""
        while True:
            outcome, result = await self.ask(*request, **options)
            if outcome is Outcome.DONE:
                return result
            await trio.sleep(self.random.random())

    async def repeat_keyed(self, first, *request, **options):
        """A keyed write that has succeeded gives the same result again."""
        await trio.sleep(self.random.random())
        if (again := await self.insist(*request, **options)) != first:
            raise Violation(f"applied twice: {request} returned {first}, and then {again}")
        self.outcomes["repeats"] += 1
