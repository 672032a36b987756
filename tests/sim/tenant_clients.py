"""Every way to write to a `Cluster` or its client, and to read. `tenant_model.py` judges the outcomes."""

from contextlib import suppress

import trio

from multiraft.errors import (
    EntriesCompacted,
    HostUnreachable,
    IdempotencyError,
    MultiraftError,
    NoSuchRange,
    OutcomeUnknown,
    RangeChanged,
)
from multiraft.testing.simulator.node import HERE
from multiraft.testing.simulator.world import Violation, between
from tests.sim.clients import CERTAIN, LEFT, Clients
from tests.sim.tenant_model import KEYS


class TenantClients(Clients):
    def __init__(self, fleet):
        super().__init__(fleet)
        self._model = fleet.model
        self._keyed = []
        self._calls = (
            *(self._propose, self._propose_many, self._propose_keyed, self._repeat) * 2,
            *(self.query, self.query, self._query_stale, self._scan, self._tail, self._read_back),
        )

    def _operate(self):
        if self.busy:
            owned = [key for key in KEYS if self._model.life(key)]
            self.some_call(self._random.choice(owned if owned and self._random.random() < 0.9 else KEYS))
            self.world.after(
                between(self._random, 0.2, 1.8) * self.cluster.plan.operation_every_s, self._operate
            )

    def burst(self, keys):
        """Calls that meet a transition of these keys."""
        for _ in range(8 * bool(keys)):
            delay_s = 12 * (self.cluster.plan.latency_s + self.cluster.plan.sync_s) * self._random.random()
            self.world.after(delay_s, lambda: self.busy and self.some_call(self._random.choice(keys)))

    def some_call(self, key):
        if len(self.pending) < 60:
            self.call_anywhere(self._random.choice(self._calls), key)

    def call_anywhere(self, call, *arguments):
        """Embedded, or through a client."""
        client = self.cluster.served.some_client() if self._random.random() < 0.5 else None
        self.call(self._random.choice(self.cluster.hosts), call, *arguments, client=client)

    def call(self, host, call, *arguments, client=None):
        """Run `call(cluster, *arguments)` on a host. It must end once the faults have.

        With a `client`, the call goes through that, and is cancelled if the host dies.
        """
        name, node, way = self._name(), client or host.node, "connected " if client else ""
        errors = (OutcomeUnknown, NoSuchRange, *CERTAIN, *LEFT, *([HostUnreachable] if client else []))

        async def run():
            HERE.set(host)
            outcome = "lost"
            try:
                await trio.lowlevel.checkpoint_if_cancelled()
                await call(node, *arguments)
                outcome = call.__name__.strip("_")
            except errors as error:
                outcome = type(error).__name__
            finally:
                del self.pending[name]
                self.outcomes[way + outcome] += 1
                self.world.log(host.name, f"call {name.hex()} {outcome}")

        if host.ready:
            self.pending[name] = call
            self.world.log(host.name, f"call {name.hex()} {way}{call.__name__} {arguments}")
            host.tasks.start_soon(run)

    def host_down(self, host):
        """Its tasks are cancelled."""

    def _data(self, key):
        self._count += 1
        return b"%s%d" % (key, self._count)

    async def _write(self, node, data, **options):
        model, since = self._model, self._model.begin()
        model.possible[data] += 1
        try:
            result = await node.propose(data[:1], data, **options)
        except MultiraftError as error:
            if not isinstance(error, (OutcomeUnknown, IdempotencyError)):  # a dropped range may have it
                model.refused(data)
                if isinstance(error, NoSuchRange):
                    model.absent(data[:1], since)
            raise
        model.acknowledged(data, result, since)

    async def _propose(self, node, key):
        await self._write(node, self._data(key))

    async def _propose_keyed(self, node, key):
        self._keyed.append(once := self._data(key))
        if self._random.random() < 0.3:
            self.call_anywhere(self._repeat, key)
        await self._write_keyed(node, once, once + b"/")

    async def _repeat(self, node, key):
        """Of a call that is in flight, has just ended or is long past; now and then with other data."""
        keyed = [each for each in self._keyed if each[:1] == key][-self._random.choice((1, 3, 100)) :]
        if keyed:
            once = self._random.choice(keyed)
            await self._write_keyed(node, once, once + self._random.choice((b"/", b"/", b"/", b"/other")))

    async def _write_keyed(self, node, once, data):
        try:
            await self._write(node, data, idempotency_key=self._random.choice((once, once.decode())))
        except IdempotencyError:
            if not any(self._model.effects[each] for each in {once + b"/", once + b"/other"} - {data}):
                raise Violation(f"{data} is refused as a repeat of nothing") from None

    async def _propose_many(self, node, key):
        model, since = self._model, self._model.begin()
        keys = self._random.choice(([key], [key], [key, self._random.choice(KEYS)]))
        data = [self._data(self._random.choice(keys)) for _ in range(self._random.choice((1, 2, 3, 6)))]
        model.possible.update(data)
        model.follows |= {each: data[place + 1 :] for place, each in enumerate(data)}
        results = await node.propose_many([(each[:1], each) for each in data])
        for each, result in zip(data, results, strict=True):
            model.acknowledged(each, result, since)

    async def query(self, node, key):
        since = self._model.begin()
        try:
            answer = await node.query(key, None)
        except NoSuchRange:
            self._model.absent(key, since)
            raise
        self._model.read(key, answer[key], since)
        if (leader := node.leader_of(key)) is not None and not any(
            each.places[member].address == leader
            for each in self.cluster.invariants.groups.values()
            for member in each.leaders.values()
        ):
            raise Violation(f"{leader} is named as the leader for {key}, and has never led a group")

    async def _read_back(self, node, key):
        """Through another host, which may not know yet that the write is committed."""
        await self._propose(node, key)
        self.call_anywhere(self._random.choice((self.query, self._scan)), key)

    async def _query_stale(self, node, key):
        self._model.read(key, (await node.query(key, None, stale=True))[key], None)

    async def _scan(self, node, key):
        """Each key is in one part, unless it had no range."""
        start, end = self._random.choice(((b"", None), (key, None), (b"", key), (key, b"d")))
        since, at, left = self._model.begin(), start, [each for each in KEYS if start <= each < (end or b"z")]
        request = self._random.choice((lambda *_: None, lambda *bounds: bounds))
        async for part in node.scan(start, end, request):
            if request(start, end) and not all(
                part.start <= each < (part.end or b"z") for each in part.answer
            ):
                raise Violation(f"{part} answers a request for other bounds")
            if at is None or part.start < at or (part.end or b"z") > (end or b"z"):
                raise Violation(f"a scan from {start} to {end} goes from {at} to {part}")
            at = part.end
            for each in [each for each in left if part.start <= each < (part.end or b"z")]:
                left.remove(each)
                if each not in part.answer:
                    raise Violation(f"{part} lacks {each}")
                self._model.read(each, part.answer[each], since)
        for each in left:
            self._model.absent(each, since)

    async def _tail(self, node, key):
        """Each proposal comes once and in order, and a split or merge ends the stream where it is."""
        model, row = self._model, HERE.get().node.router.table.find(key)
        group = None if row is None or self._random.random() < 0.2 else row.id
        after = 0 if group is None else [0, *model.logs[group]][-self._random.choice((1, 4, 30)) :][0]

        def check_none_before(index):
            known = (*model.logs[group], *model.turns[group])
            if index <= after or any(after < each < index for each in known):
                raise Violation(f"the entries of group {group} go from {after} to {index}: {sorted(known)}")

        with trio.move_on_after(1.0), suppress(EntriesCompacted):
            try:
                async for entry in node.entries(key, after, group=group):
                    group = group or entry.group
                    check_none_before(entry.index)
                    if (group, model.logs[group].get(entry.index), entry.data[:1]) != (
                        entry.group,
                        entry.data,
                        entry.key,
                    ):
                        raise Violation(f"group {group} did not apply {entry}")
                    after = entry.index
                    self.outcomes["tailed"] += 1
            except RangeChanged as error:
                if error.group == group and error.index is not None:
                    check_none_before(error.index)
