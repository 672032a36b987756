"""Every way to write to a `Group` and to read from it. The waiters of `clients.py` judge the outcomes."""

from contextlib import suppress

import trio

from multiraft.errors import (
    EntriesCompacted,
    MultiraftError,
    OutcomeUnknown,
    ProposalDropped,
    RangeChanged,
    SnapshotUnavailable,
)
from multiraft.testing.simulator.world import Violation
from tests.sim.clients import LEFT, Clients, Proposal, Read
from tests.sim.machines import State

TIMEOUTS_S = (0.0, 0.01, 0.3, *[1000.0] * 9)


class CallClients(Clients):
    def propose(self, host, group_id):
        group = self._group(host, group_id)
        if group is None:
            return None
        if self.cluster.calm or self._random.random() < 0.2:
            call, data = self._proposal(host, group)
            try:
                group.start_proposal(data, call)
            except MultiraftError as error:
                call.fail(error)
            return call.name
        host.spawn(self._write, host, group, self._random.choice((None, None, 1, 2, 7)))
        return None

    def _proposal(self, host, group):
        call = Proposal(self, host, group.id, self._name())
        self.cluster.invariants.groups[group.id].proposed_on[call.name] = host.name
        self._begin(call, "propose")
        return call, call.name + b"x" * self._random.randrange(self.cluster.plan.payload_bytes)

    async def _write(self, host, group, many):
        calls, data = zip(*(self._proposal(host, group) for _ in range(many or 1)), strict=True)
        results, failure = [], OutcomeUnknown("cancelled")
        with trio.move_on_after(self._random.choice(TIMEOUTS_S)):
            try:
                results = await group.propose_many(data) if many else [await group.propose(*data)]
                if len(results) != len(data):
                    raise Violation(f"{len(data)} proposals have {len(results)} results")
            except MultiraftError as error:
                if not many:
                    failure = error
                elif error.done is not None:
                    results = error.done
                    failure = ProposalDropped("done") if isinstance(error, OutcomeUnknown) else error
        await trio.lowlevel.checkpoint_if_cancelled()  # its host may have died meanwhile
        for call, result in zip(calls, results, strict=False):
            call.resolve(result)
        for call in calls[len(results) :]:
            call.fail(failure)

    def read(self, host, group_id):
        if (group := self._group(host, group_id)) is None:
            return
        way = self._random.choice(("query", "query", "stale", "local", "callback", "unordered", "tail"))
        if way == "callback":
            self._begin(call := Read(self, host, group, self._name()), "read")
            group.start_barrier(call)
        elif way == "unordered":
            host.spawn(self._read_stale, group)
        elif way == "tail":
            host.spawn(self._tail, group)
        else:
            host.spawn(self._read, host, group, way)

    async def _read(self, host, group, way):
        self._begin(call := Read(self, host, group, self._name()), way)
        try:
            if way == "query":
                state = await group.query(None)
            else:
                await group.read_barrier()
                state = group.stale_query(None) if way == "stale" else await group.local_query(None)
        except MultiraftError as error:
            await trio.lowlevel.checkpoint_if_cancelled()
            if isinstance(error, SnapshotUnavailable) and way != "query":
                self.ended(call, "unread")
            else:
                call.fail(error)
        else:
            await trio.lowlevel.checkpoint_if_cancelled()
            call.answered(state)

    async def _read_stale(self, group):
        """Without a barrier the state may be old, but it is one that the group had."""
        with suppress(SnapshotUnavailable, *LEFT):
            state = group.stale_query(None)
            if group.restoring:
                raise Violation(f"group {group.id} answers while its state is being replaced")
            if self._random.random() < 0.5:
                state = await group.local_query(None)
            if state not in (State(), self.cluster.invariants.groups[group.id].states.get(state.index)):
                raise Violation(f"group {group.id}: a stale read saw a state that never was: {state}")

    async def _tail(self, group):
        """Each proposal comes once and in order, and a split or merge ends the stream where it is."""
        history = self.cluster.invariants.groups[group.id]
        after = max(0, group.applied - self._random.choice((0, 3, 10, 1000)))

        def check_none_before(index):
            known = (*history.applied, *history.divisions, *history.unions)
            if index <= after or (missed := [each for each in known if after < each < index]):
                why = "again" if index <= after else f"without {missed}"
                raise Violation(f"the entries of group {group.id} go from {after} to {index}, {why}")

        with trio.move_on_after(0.5), suppress(*LEFT):
            while True:
                try:
                    async for entry in group.entries(after=after):
                        check_none_before(entry.index)
                        if history.applied.get(entry.index) != entry.data:
                            raise Violation(f"group {group.id} did not apply {entry}")
                        after = entry.index
                        self.outcomes["tailed"] += 1
                except RangeChanged as error:
                    check_none_before(error.index)
                    after = error.index
                except EntriesCompacted as error:
                    after = error.index
