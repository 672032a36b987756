"""The workload for `open_cluster`: lists in ranges that split, merge, move and are dropped."""

from collections import defaultdict
from itertools import count
from math import inf

import attrs
import cbor2
import trio

from multiraft import MultiraftError, OutcomeUnknown, StateMachine
from multiraft.testing.simulator.world import Violation
from tests.nemesis.load import Load
from tests.nemesis.requests import ClusterRequests, perform
from tests.public_calls import CLUSTER, needing_generators
from tests.sim.linearizability import Outcome
from tests.sim.serializability import ListTransaction, check_lists

BOUNDARIES = [b"kept/%d" % number for number in range(1, 9)]
LIST_S = 5


class Lists(StateMachine):
    def __init__(self):
        self.lists = {}

    def apply(self, entries):
        results = []
        for entry in entries:
            key, value = cbor2.loads(entry.data)
            results.append(before := self.lists.get(key, []))
            self.lists[key] = [*before, value]
        return results

    def query(self, key):
        return dict(self.lists) if key is None else self.lists.get(key, [])

    def snapshot(self):
        return [cbor2.dumps(self.lists, canonical=True)]

    canonical_state = snapshot

    def restore(self, chunks):
        self.lists = cbor2.loads(b"".join(chunks))

    def check_split(self, request):
        pass

    check_merge = check_split

    def split(self, entry, right):
        moved = {key: self.lists.pop(key) for key in [*self.lists] if key >= entry.data}
        if right is not None:
            right.lists = moved

    def merge(self, _entry, right):
        self.lists |= right.lists


class TenantRequests(ClusterRequests):
    async def direct(self, name, arguments, options=()):
        return await perform(self.cluster, name, arguments, dict(options))

    async def scan(self, start, end):
        parts = await perform(self.cluster, "scan", (start, end, None), {})
        return {
            key: values
            for part in parts
            for key, values in part.answer.items()
            if part.start <= key and (part.end is None or key < part.end)
        }

    async def dump(self):
        return await self.scan(b"", None)

    async def tail(self, start):
        found = defaultdict(list)
        with trio.move_on_after(0.5):
            async for entry in self.cluster.entries(start):
                found[entry.key].append(cbor2.loads(entry.data)[1])
        return dict(found)

    async def propose_many(self, proposals):
        """Returns None if any failed, since the others may have been applied."""
        try:
            return await self.cluster.propose_many(proposals)
        except OutcomeUnknown:
            raise
        except MultiraftError:
            return None


@attrs.define
class Tenant:
    """A span, from its creation until it is created again.

    Attributes:
        is_forced: Its drop is, so hosts that are cut off may keep serving it.
        gone: When a caller first learned that the range was dropped.
        ended: From then on, a request may have reached the span's next range.
    """

    name: bytes
    generation: int = 0
    history: list = attrs.Factory(list)
    is_dropping: bool = False
    is_forced: bool = False
    gone: float = inf
    ended: float = inf

    @property
    def span(self):
        return self.name + b"/", self.name + b"0"

    def key(self, number):
        return b"%s/%d/%d" % (self.name, number, self.generation or trio.current_time() // LIST_S)

    def check(self, final=None):
        """Without `final`, each list ends with the longest state that anybody saw."""
        longest = dict(final or {})
        for each in self.history:
            if each.returned >= self.ended:
                each.outcome, each.returned, each.reads = Outcome.UNKNOWN, inf, {}
            if each.outcome is Outcome.DONE and each.called > self.gone and not self.is_forced:
                raise Violation(f"served by a dropped range: {each}")
            for key, seen in each.reads.items() if final is None else ():
                longest[key] = max(longest.get(key, []), seen + [each.value] * (key in each.writes), key=len)
        check_lists(self.history, longest)


class Tenants(Load):
    EVIDENCE = ("drops", "repeats", "bulk", "tails")
    CALLS = needing_generators(CLUSTER) - {"Cluster.remove_host"}
    """No host leaves for good here. The simulator has that."""

    def __init__(self, cluster, random, _options):
        super().__init__(cluster.hosts, random)
        self._kept, self._all, self._serving = Tenant(b"kept"), [], {}
        self._values = (b"%d" % number for number in count())

    def boundary(self, random):
        return random.choice(BOUNDARIES)

    def is_retried(self, _name, method=None, arguments=(), options=()):
        """Only proposals with an idempotency key are, and a drop takes their receipts along."""
        return method == "propose" and "idempotency_key" in options and arguments[0].startswith(b"kept/")

    async def start(self):
        await self.insist("direct", "create_range", self._kept.span)

    async def run(self, rate, stop):
        workloads = [self.propose, self.propose_keyed, self.propose_many, self.query] * 2
        async with trio.open_nursery() as nursery:
            for name in (b"tenant1", b"tenant2"):
                nursery.start_soon(self._create_and_drop, name, stop)
            await self.repeat([*workloads, self.scan, self.tail], rate, stop)

    async def _create_and_drop(self, first_name, stop):
        """Requests go on during the drop and after it."""
        name = first_name
        for generation in count(1):
            tenant = Tenant(name, generation)
            await self.insist("direct", "create_range", tenant.span)
            self._check_empty(name, await self.insist("scan", *tenant.span))
            self._all.append(tenant)
            self._serving[name] = tenant
            await trio.sleep(self.random.uniform(1, 6))
            if stop.is_set():
                return
            tenant.is_dropping, tenant.is_forced = True, self.draw("force", (False, False, True))
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._crowd, tenant, nursery)
                drop = ("direct", "drop_range", tenant.span[:1], {"force": tenant.is_forced})
                if (await self.ask(*drop))[0] is not Outcome.DONE or tenant.is_forced:
                    await self.insist(*drop)
                    name = b"%s-%d" % (first_name, generation)  # this span may yet be dropped, or served
                tenant.gone = min(tenant.gone, trio.current_time())
            self.outcomes["drops"] += 1
            await trio.sleep(self.random.random())
            del self._serving[tenant.name]
            tenant.ended = trio.current_time()

    async def _crowd(self, tenant, nursery):
        """A drop takes milliseconds, which the steady rate would rarely hit."""
        for _ in range(20):
            nursery.start_soon(self.random.choice((self.propose, self.propose_many, self.query)), tenant)
            await trio.sleep(0.005)

    def _check_empty(self, name, found):
        values = {value for values in found.values() for value in values}
        for tenant in self._all:
            for each in tenant.history if tenant.name == name else ():
                if each.value in values and each.returned < tenant.ended:
                    raise Violation(f"a new range has data of the dropped one: {each}")

    def _record(self, tenant, key, write):
        record = ListTransaction(next(self._values), [key] * write, trio.current_time())
        tenant.history.append(record)
        return record

    def _some_key(self, tenant=None):
        tenant = tenant or self.random.choice([self._kept, self._kept, *self._serving.values()])
        return tenant, tenant.key(self.random.randint(0, 8 if tenant is self._kept else 1))

    def _finish(self, tenant, record, key, outcome, result):
        record.outcome = outcome
        if outcome is Outcome.DONE:
            record.returned, record.reads = trio.current_time(), {key: result}
        elif result.startswith("NoSuchRange"):
            if not tenant.is_dropping:
                raise Violation(f"the range of {key} is missing: {result}")
            tenant.gone = min(tenant.gone, trio.current_time())

    async def propose(self, tenant=None):
        tenant, key = self._some_key(tenant)
        record = self._record(tenant, key, True)
        answer = await self.ask("direct", "propose", (key, cbor2.dumps([key, record.value])))
        self._finish(tenant, record, key, *answer)

    async def propose_keyed(self):
        tenant, key = self._some_key()
        record = self._record(tenant, key, True)
        request = (
            "direct",
            "propose",
            (key, cbor2.dumps([key, record.value])),
            {"idempotency_key": record.value},
        )
        if tenant is self._kept:
            self._finish(tenant, record, key, Outcome.DONE, first := await self.insist(*request))
            await self.repeat_keyed(first, *request)
        else:
            self._finish(tenant, record, key, *await self.ask(*request))

    async def propose_many(self, tenant=None):
        tenant, first = self._some_key(tenant)
        keys = [first, self._some_key(tenant)[1], first]
        records = [self._record(tenant, key, True) for key in keys]
        records[2].after = records[:1]
        proposals = [(key, cbor2.dumps([key, each.value])) for key, each in zip(keys, records, strict=True)]
        outcome, results = await self.ask("propose_many", proposals)
        if outcome is Outcome.DONE and results is not None:
            self.outcomes["bulk"] += 1
            for record, key, result in zip(records, keys, results, strict=True):
                self._finish(tenant, record, key, outcome, result)

    async def query(self, tenant=None):
        tenant, key = self._some_key(tenant)
        record, stale = self._record(tenant, key, False), self.random.random() < 0.2
        if stale:
            record.called = 0
        outcome, result = await self.ask("direct", "query", (key, key), {"stale": stale})
        if outcome is Outcome.DONE or not stale:
            self._finish(tenant, record, key, outcome, result)

    async def scan(self):
        """Each range is read at its own moment, so each key counts as a read of its own."""
        keys = [self._kept.key(number) for number in range(9)]
        records = [self._record(self._kept, key, False) for key in keys]
        outcome, found = await self.ask("scan", *self._kept.span)
        for record, key in zip(records, keys, strict=True):
            self._finish(
                self._kept, record, key, outcome, found.get(key, []) if outcome is Outcome.DONE else found
            )

    async def tail(self):
        """The log of a range that never split has the beginning of each of its lists."""
        if not self._serving:
            return
        tenant = self.random.choice([*self._serving.values()])
        outcome, found = await self.ask("tail", tenant.span[0])
        for key in (tenant.key(0), tenant.key(1)) if outcome is Outcome.DONE else ():
            (record := self._record(tenant, key, False)).called = 0
            self._finish(tenant, record, key, outcome, found.get(key, []))
            self.outcomes["tails"] += key in found

    async def check(self, final):
        self._kept.check({key: values for key, values in final.items() if key.startswith(b"kept/")})
        for tenant in self._all:
            mine = {key: final[key] for key in (tenant.key(0), tenant.key(1)) if key in final}
            tenant.check(None if tenant.is_dropping else mine)

    async def finish(self):
        for tenant in self._serving.values():
            await self.hosts[0].require("direct", "drop_range", tenant.span[:1])
        if left := await self.hosts[1].require("scan", b"tenant", None):
            raise Violation(f"dropped ranges have left {left}")
