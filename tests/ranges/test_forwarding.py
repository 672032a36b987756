"""Each error at each hop of a routed request: a write is sent again only if it was certainly not applied."""

from itertools import count, product
from random import Random

import cbor2
import pytest
import trio

from multiraft import MultiraftError, OutcomeUnknown, StateMachine, errors
from multiraft.cluster.machine.machines import NOT_MINE, guarded, machines_of
from multiraft.cluster.routing import verbs
from multiraft.cluster.routing.batching import Order
from multiraft.cluster.routing.wire import Elsewhere
from multiraft.engine.groups.later import Later
from multiraft.testing.simulator.node import NodeProcess
from tests.cluster.routing.test_pipeline_order import LETTERS, World, Write
from tests.ranges.hosts import reshape
from tests.ranges.simulated_cluster import DEFINITE, UNKNOWN, intercept, outcome_of, simulated

pytestmark = pytest.mark.slow

UNREACHABLE, MOVED = ("link", errors.HostUnreachable("injected")), ("replica", errors.GroupNotFound(1))
LOST = "link", OutcomeUnknown("injected")
FAULTS = [
    *(UNREACHABLE, LOST, ("link", errors.ClusterMismatch("injected"))),
    ("link", errors.outcome_unknown(errors.HostClosed(), "injected")),
    *product(["replica"], DEFINITE + UNKNOWN),
]
OF_ONE_REPLICA = (
    *(errors.GroupNotFound, errors.MemberRemoved, errors.GroupFailed),
    *(errors.StateMachineFailed, errors.StorageFailed, errors.HostClosed),
)
KEEP_THEIR_CLASS = (
    *(errors.NoLeader, errors.ProposalDropped, errors.ProposalTooLarge),
    *(errors.SnapshotUnavailable, errors.MembershipRejected),
)


class Journal(StateMachine):
    def __init__(self, _group):
        self.applied = []

    def apply(self, entries):
        self.applied += (data := [entry.data for entry in entries])
        return data

    def query(self, start):
        return self.applied[start:]

    def check_merge(self, right):
        """Any merge is allowed."""

    def merge(self, _entry, right):
        self.applied += right.applied

    def snapshot(self):
        return [cbor2.dumps(self.applied)]

    def restore(self, chunks):
        self.applied = cbor2.loads(b"".join(chunks))


class JournalProcess(NodeProcess):
    def _factory(self):
        return machines_of(Journal, guarded)


class Wrapped:
    def __init__(self, group):
        self.group = group

    def __getattr__(self, name):
        return getattr(self.group, name)


class Script:
    """Three replicas of a journal and a host without one. The next hops fail with `faults`, in order."""

    async def start(self, fleet, monkeypatch):
        self.faults, self._seen = [], 0
        for name, verb in verbs.PROGRAM_VERBS.items():
            monkeypatch.setitem(
                verbs.PROGRAM_VERBS, name, lambda *args, verb=verb: self._hop("replica", lambda: verb(*args))
            )
        hosts = await fleet.start(4, kind=JournalProcess)
        await fleet.place(1, *hosts[:3])
        for host in hosts:
            intercept(host, "cluster-at", lambda send: self._hop("link", send))
            host.node.router.register("propose", verbs.PROGRAM_VERBS["propose"], relayed=True)
        self.local, self.remote = hosts[0].node, hosts[3].node
        return self

    async def _hop(self, place, send):
        if not self.faults or self.faults[0][0] != place:
            return await send()
        _, error = self.faults.pop(0)
        if isinstance(error, OutcomeUnknown):
            await send()
        raise errors.fresh(error)

    async def run(self, faults, request):
        """Return the request's outcome, and what was applied."""
        self.faults = [*faults]
        result = await outcome_of(request)
        assert not self.faults
        applied = await self.local.query(b"k", self._seen)
        self._seen += len(applied)
        return result, applied


async def by_key(cluster):
    return await cluster.propose(b"k", b"x")


async def by_group(cluster, group=1):
    return await cluster.router.at_group(group, "propose", [b"k", b"x"], again=False)


async def without_task(cluster):
    cluster.router.start_at(1, "propose", [b"k", b"x"], later := Later())
    try:
        return await later
    except Elsewhere:
        return await by_key(cluster)


@pytest.mark.parametrize(
    ("origin", "send", "earlier"),
    [
        *product(["remote"], [by_key, by_group, without_task], [[], [MOVED]]),
        ("local", by_key, []),
        ("local", by_key, [MOVED]),
        pytest.param("remote", by_key, [UNREACHABLE] * 3, id="to a relay"),
        pytest.param("remote", by_key, [UNREACHABLE] * 3 + [MOVED], id="from a relay"),
    ],
)
@simulated
async def test_the_outcome_of_a_write_is_exact(fleet, monkeypatch, origin, send, earlier):
    script = await Script().start(fleet, monkeypatch)
    for place, error in FAULTS:
        if (origin, place, earlier) == ("local", "link", []):
            continue
        result, applied = await script.run([*earlier, (place, error)], send(getattr(script, origin)))
        if isinstance(error, OutcomeUnknown):
            assert (isinstance(result, OutcomeUnknown), applied) == (True, [b"x"]), error
        elif place == "link" or isinstance(error, OF_ONE_REPLICA):
            assert (result, applied) == (b"x", [b"x"]), error
        else:
            assert (isinstance(result, OutcomeUnknown), applied) == (False, []), error
            assert isinstance(result, MultiraftError)
            assert str(error) in str(result)
            if type(error) in KEEP_THEIR_CLASS:
                assert (type(result), vars(result)) == (type(error), vars(error))
            if type(error) is errors.NotLeader:
                assert isinstance(result, (errors.NotLeader, errors.NoLeader))


@simulated
async def test_reads_are_repeated_and_only_a_majority_makes_a_failure_final(fleet, monkeypatch):
    script = await Script().start(fleet, monkeypatch)
    assert await script.run([LOST] * 4, script.remote.query(b"k", 0)) == ([], [])
    for cluster, kind in product(
        (script.local, script.remote), (errors.StorageFull, errors.StateMachineFailed)
    ):
        fault = "replica", kind("injected")
        assert await script.run([fault, MOVED, MOVED], by_key(cluster)) == (b"x", [b"x"])
        result, applied = await script.run([fault, fault, MOVED], by_key(cluster))
        assert (type(result), applied) == (kind, [])
    script.faults, start = [UNREACHABLE] * 1000, trio.current_time()
    assert type(await outcome_of(by_key(script.remote))) is errors.NoLeader
    assert 2 <= trio.current_time() - start < 3


@simulated
async def test_several_proposals_continue_behind_those_that_were_applied(fleet, monkeypatch):
    class Interrupted(Wrapped):
        """A group that applies some of the next proposals. It then stops, or disowns the others."""

        async def propose_many(self, proposals):
            taken, error = plans.pop()
            pairs = zip(proposals, taken, strict=True)
            results = [await self.group.propose(each) if takes else NOT_MINE for each, takes in pairs]
            if error is None:
                return results
            error.done = tuple(results[: sum(taken)]) if all(taken[: sum(taken)]) else None
            raise error

    real, plans, data = verbs.PROGRAM_VERBS["propose_many"], [], [b"%d" % each for each in range(7)]
    monkeypatch.setattr(verbs, "AT_ONCE", 3)
    monkeypatch.setitem(
        verbs.PROGRAM_VERBS,
        "propose_many",
        lambda group, args: real(Interrupted(group) if plans else group, args),
    )
    script, pairs = await Script().start(fleet, monkeypatch), [(b"k", each) for each in data]
    for cluster, error, *taken in product(
        (script.local, script.remote), (None, errors.HostClosed()), *[(0, 1)] * 3
    ):
        plans.append((taken, error))
        result, applied = await script.run([], cluster.propose_many(pairs))
        if all(taken[: sum(taken)]):
            assert result == applied == data
        else:
            assert (type(result), len(applied)) == (OutcomeUnknown, sum(taken))
    for size in (1, 3):
        result, applied = await script.run([LOST], script.remote.propose_many(pairs[:size]))
        assert (type(result), applied) == (OutcomeUnknown, data[:size])


@simulated
async def test_a_merge_neither_hides_keys_from_a_scan_nor_redirects_a_write_to_a_group(fleet, monkeypatch):
    async def merge():
        if due:
            await reshape(owner.node.merge, due.pop())

    async def merge_first(send):
        await merge()
        return await send()

    class MergedAfterQuery(Wrapped):
        async def query(self, request):
            answer = await self.group.query(request)
            await merge()
            return answer

    real, due = verbs.PROGRAM_VERBS["query"], [b"p", b"g"]
    monkeypatch.setitem(verbs.PROGRAM_VERBS, "query", lambda group, args: real(MergedAfterQuery(group), args))
    owner, other = await fleet.start(2, [b"g", b"p"], JournalProcess)
    await owner.node.propose(b"p", b"right")
    intercept(other, "cluster-at", merge_first)
    for cluster in (other.node, owner.node):
        with pytest.raises(errors.GroupMerged):
            await by_group(cluster, 2)
    assert [part.answer async for part in owner.node.scan(b"", None, 0)] == [[b"right"]]


def serve(world, random):
    """End any batch in flight: it fails, comes back from some request on, or meets its range."""
    batch, fate = world.batches[at := random.randrange(len(world.batches))], random.randrange(8)
    requests = batch.requests
    assert {each.write for each in requests} == {batch.write}
    assert batch.ordered == (len({each.stream for each in requests}) < len(requests))
    if len(requests) > 1:
        assert sum(each.size for each in requests) <= 1 << 18
        assert not any(each.alone or (each.span and not batch.range.covers(*each.span)) for each in requests)
    if fate > 2:
        world.serve(at)
        return
    del world.batches[at]
    failing = random.randrange(len(requests)) if fate else len(requests)
    for request in requests[:failing]:
        queued = [] if fate else [*request.stream.queue]
        world.batcher.fail(request, "failed", None if fate else "never sent")
        assert request.outcomes == ["failed"]
        assert all(each.outcomes == ["never sent"] for each in queued)
    for request in requests[failing:]:
        world.batcher.retry(request)


def test_pipelines_keep_their_order_when_batches_fail_or_come_back():
    for seed in range(300):
        random, world, requests, orders = Random(seed), World(), [], [Order(), Order()]
        for step in count():
            for _ in range(random.randrange(4) if step < 40 else 0):
                client, letters = random.randrange(2), random.sample(LETTERS, 1 + (random.random() < 0.1))
                requests.append(request := Write([each + bytes(client) for each in letters], len(requests)))
                request.write, request.alone = random.random() < 0.8, random.random() < 0.1
                request.size = random.choice([1, 1, 1, 1 << 17])
                world.batcher.submit(request, orders[client])
            if random.random() < 0.2:
                world.split_or_merge(random.choice(LETTERS))
            if random.random() < 0.2:
                world.map.update(world.look_up(random.choice(LETTERS)))
            world.batcher.flush()
            if world.batches:
                serve(world, random)
            elif step >= 40:
                break
        assert {len(each.outcomes) for each in requests} == {1}, seed
        assert world.batcher.pending_bytes == 0
        for key, values in world.written.items():
            assert values == [
                each.value for each in requests if key in each.keys and each.outcomes == [None]
            ], seed
