"""Every call that reshapes a `Cluster`. Each is met by a burst of writes and reads."""

from contextlib import contextmanager, suppress
from itertools import pairwise

import trio

from multiraft.errors import MembershipRejected, MultiraftError, NoLeader, OutcomeUnknown, SnapshotUnavailable
from multiraft.testing.simulator.node import HERE
from multiraft.testing.simulator.world import Violation, between
from tests.sim.tenant_model import KEYS

SPANS = ((b"a", b"c"), (b"a", b"c"), (b"c", None), (b"c", None), (b"a", None), (b"b", b"c"), (b"b", b"d"))


def _joints(node):
    """The keys between adjacent ranges that are on the same hosts."""
    return [
        right.key_range.start
        for left, right in pairwise(node.router.table.in_order())
        if left.key_range.end == right.key_range.start and {*left.target} == {*right.target}
    ]


class TenantOperators:
    def __init__(self, fleet):
        self._fleet, self._model = fleet, fleet.model
        self._random = fleet.world.random("operators")
        self.commands = []
        """What the directory has accepted, in order."""
        self.listed = set()
        """The numbers of the hosts that it has after that."""
        self.removed = set()
        """The ids of the hosts that an operator has begun to remove."""
        self._settings = 0

    def act(self):
        fleet, random = self._fleet, self._random
        if fleet.calm:
            return
        calls = (self._split, self._split, self._merge, self._merge, self._drop, self._drop, self._move)
        call = random.choice((*calls, random.choice((self._snapshot, self._configure, self._drain))))
        key = random.choice(KEYS)
        if self._model.life(key) is None or random.random() < 0.05:
            call = self._create
        for _ in range(random.choice((1, 1, 1, 2))):  # two operators may have the same idea
            if call in (self._create, self._drop):
                fleet.clients.call_anywhere(self._patiently(call), key)
            else:
                fleet.clients.call(random.choice(fleet.hosts), self._patiently(call), key)
        fleet.world.after(fleet.plan.aim_every_s * between(random, 0.1, 1.9), self.act)

    async def reshape(self):
        """Start a merge if one is possible, or else a split. Returns while it is in progress, or after it."""
        fleet, random, ended = self._fleet, self._random, trio.Event()

        async def change(node, key):
            call = self._merge if _joints(node) else self._split
            with suppress(MultiraftError):
                await call(node, key, node.router.table.find(key))
            ended.set()

        fleet.clients.call(random.choice(fleet.hosts), change, random.choice(KEYS))
        with trio.move_on_after(random.choice((5, 50, 50)) * (fleet.plan.latency_s + fleet.plan.sync_s)):
            await ended.wait()

    def _patiently(self, call):
        async def run(node, key):
            row = HERE.get().node.router.table.find(key)
            self._fleet.clients.burst([each for each in KEYS if row is None or each in row.key_range])
            with trio.move_on_after(8.0), suppress(MembershipRejected):
                await call(node, key, row)
                self._fleet.members.outcomes[call.__name__.strip("_")] += 1

        run.__name__ = "operator"
        return run

    @contextmanager
    def _asking(self, effect):
        """An acknowledged call had its effect meanwhile, and a refused one has none."""
        model = self._model
        model.possible[effect] += 1
        before = model.effects[effect]
        try:
            yield
        except (MembershipRejected, NoLeader) as error:
            if not isinstance(error, OutcomeUnknown):
                model.refused(effect)
            raise
        if model.effects[effect] == before and (effect[0] != "merge" or not before):
            raise Violation(f"{effect} is acknowledged, and did not happen")

    def _check_told(self, since, *command):
        if [*command] not in self.commands[since:]:
            raise Violation(f"{command} is acknowledged, and the directory does not have it")

    async def _create(self, node, key, _):
        start, end = self._random.choice([each for each in SPANS if each[0] <= key < (each[1] or b"z")])
        since = self._model.begin()
        group = await node.create_range(start, end)
        if group not in self._fleet.invariants.groups:
            raise Violation(f"create_range returns group {group}, which does not exist")
        if all(ended <= since[0] for _, ended in self._model.lives[key].values()):
            raise Violation(f"create_range returns, and {key} has had no range since the call")

    async def _drop(self, node, key, row):
        model, start = self._model, key if row is None else row.key_range.start
        life, force = model.life(start), self._random.random() < 0.1
        if force:
            model.forced.update(each for each in KEYS if each >= start)
        await node.drop_range(start, force=force)
        if life is not None and model.life(start) == life and not force:
            raise Violation(f"drop_range returns, and {start} still has its range")

    async def _split(self, node, key, row):
        inner = [each for each in KEYS if row and each in row.key_range and each != row.key_range.start]
        key = self._random.choice(inner or [key])
        with self._asking(("split", key)):
            if self._model.split_at.get(group := await node.split(key)) != key:
                raise Violation(f"the split at {key} returns group {group}")

    async def _merge(self, node, key, _):
        rows = [*node.router.table.in_order()]
        ends = [row.key_range.end for row in rows]
        adjacent = [row.key_range.start for row in rows if row.key_range.start in ends]
        key = self._random.choice([*_joints(node) * 4, *adjacent] or [key])
        with self._asking(("merge", key)):
            if (group := await node.merge(key)) not in self._fleet.merges.merged.values():
                raise Violation(f"the merge at {key} returns group {group}")

    async def _move(self, node, _, row):
        """With its neighbours or without them: they can merge only on the same hosts."""
        target = self._random.sample(
            sorted(node.hosts), min(len(node.hosts), self._random.choice((2, 3, 3, 3)))
        )
        for each in self._random.choice(([row] if row else [], [*node.router.table.in_order()])):
            since = len(self.commands)
            await node.move(each.id, target)
            self._check_told(since, "target", each.id, target)

    async def _snapshot(self, node, _, row):
        if row is not None:
            with suppress(SnapshotUnavailable):
                await node.host.group(row.id).snapshot()

    async def _configure(self, node, *_):
        self._settings += 1
        with self._asking(("spread_s", spread_s := 1 + self._settings / 1000)):
            await node.configure(spread_s=spread_s)

    async def _drain(self, node, *_):
        """A host is drained for a while. If it gets empty and others remain, it may be removed."""
        if not node.hosts:
            return
        number, since = self._random.choice(sorted(node.hosts)), len(self.commands)
        with trio.move_on_after(self._random.choice((0.5, 6.0))):
            await node.drain(number)
            self._check_told(since, "state", number, "draining")
            self._fleet.members.outcomes["drained"] += 1
            if len(node.hosts) > 3 and self._random.random() < 0.7:
                self.removed.update(each.id for each in node.hosts.values() if each.number == number)
                await node.remove_host(number)
                if number in self.listed:  # a new host at its address may have removed it, too
                    raise Violation(f"remove_host returns, and the directory still has host {number}")
                self._fleet.members.outcomes["host removed"] += 1
                return
        since = len(self.commands)
        await node.resume(number)
        self._check_told(since, "state", number, "up")
