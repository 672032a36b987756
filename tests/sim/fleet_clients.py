"""Programs of a cluster: they name a key, on any host, and remember what they were told."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from multiraft.errors import MultiraftError, OutcomeUnknown
from multiraft.testing.simulator.world import Violation
from multiraft.types import GroupId, Index
from tests.sim.clients import CERTAIN, LEFT, Clients
from tests.sim.fleet_host import FleetHost
from tests.sim.linearizability import Kind
from tests.sim.machines import State
from tests.sim.recorder import Recorded

if TYPE_CHECKING:
    from tests.sim.fleet import Fleet
    from tests.sim.host import SimHost


class KeyCall:
    """One call, in a task of its own on its host."""

    def __init__(
        self, clients: FleetClients, host: FleetHost, group: GroupId, name: bytes, kind: Kind
    ) -> None:
        self.clients = clients
        self.host = host
        self.group = group
        self.name = name
        self.record: Recorded = clients.recorder.called(group, kind, name, host.name, clients.world.now)

    def end(self, outcome: str, answer: State | Index | None = None) -> None:
        if self.name in self.clients.pending:  # else its host died
            self.clients.ended(self, outcome, answer)  # type: ignore[arg-type]  # it has all that is asked for


class FleetClients(Clients):
    """All programs of a cluster."""

    def __init__(self, fleet: Fleet) -> None:
        super().__init__(fleet)
        self.fleet = fleet

    def _operate(self) -> None:
        if self.fleet.group_ids:
            super()._operate()
        else:
            self.world.after(0.1, self._operate)

    def propose(self, host: SimHost, group_id: GroupId) -> bytes | None:
        assert isinstance(host, FleetHost)
        if not host.ready or self.fleet.unions.is_spared(group_id):
            return None
        name = self._name()
        data = name + b"x" * self._random.randrange(self.fleet.plan.payload_bytes)
        key = self.fleet.a_key(group_id, self._random)
        call = KeyCall(self, host, group_id, name, Kind.APPEND)
        self._start(host, call, lambda: self._propose(call, key, data))
        return name

    def read(self, host: SimHost, group_id: GroupId) -> None:
        assert isinstance(host, FleetHost)
        if host.ready and not self.fleet.unions.is_spared(group_id):
            key = self.fleet.a_key(group_id, self._random)
            call = KeyCall(self, host, group_id, self._name(), Kind.LIST)
            self._start(host, call, lambda: self._read(call, key))

    def _start(self, host: FleetHost, call: KeyCall, run: Callable[[], Awaitable[None]]) -> None:
        self._begin(call, "propose" if call.record.kind is Kind.APPEND else "read")  # type: ignore[arg-type]  # as above
        assert host.tasks is not None
        host.tasks.start_soon(run)

    async def _propose(self, call: KeyCall, key: bytes, data: bytes) -> None:
        invariants = self.fleet.invariants
        assert call.host.node is not None
        try:
            value: Any = await call.host.node.propose(key, data)
        except OutcomeUnknown:
            call.end("unknown")
        except (*CERTAIN, *LEFT) as error:
            call.end("dropped")
            invariants.refused(call.group, call.name, f"{error!r}")
        except MultiraftError as error:
            raise Violation(f"a proposal failed with {error!r}") from error
        else:
            if call.name in self.pending:
                index, name = value
                call.end("done", index)
                invariants.done(call.group, call.name, (index, name))

    async def _read(self, call: KeyCall, key: bytes) -> None:
        invariants = self.fleet.invariants
        floor = invariants.groups[call.group].vouched
        assert call.host.node is not None
        try:
            value = await call.host.node.query(key, None)
        except (*CERTAIN, *LEFT):
            call.end("unread")
        except MultiraftError as error:
            raise Violation(f"a read failed with {error!r}") from error
        else:
            if call.name in self.pending:
                call.end("read", State(*value))
                invariants.answered(call.group, floor, State(*value))
