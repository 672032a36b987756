"""Runs a scripted scene on a simulated database, holding requests back to force one interleaving."""

import attrs
import cbor2
import pytest
import trio

from multiraft.engine.groups.later import Later
from multiraft.errors import MultiraftError, OutcomeUnknown
from multiraft.ranges.model import commands
from multiraft.ranges.model.commands import (
    Expire,
)
from multiraft.ranges.requests.proposer import PROPOSE, QUEUE, Proposer
from multiraft.testing.simulator.world import Violation
from tests.sim.fleet import run_fleet
from tests.sim.fleet_database import BUSY, DatabaseFleet
from tests.sim.fleet_store import draw_store_plan


class WrongResult(Violation):
    """What a client saw. Any other failure of a scene means that its script no longer fits the code."""


def expect(what, found, *allowed):
    if found not in allowed:
        raise WrongResult(f"{what}: {found!r} instead of {' or '.join(map(repr, allowed))}")


class Held:
    """The next call of an async method whose arguments match. It waits until the scene lets it continue."""

    def __init__(self, patch, owner, name, matches):
        self.reached, self._resume, self._real = trio.Event(), Later(), getattr(owner, name)

        async def method(*arguments, **options):
            if not self.reached.is_set() and matches(*arguments):
                self.arguments, self._options = arguments, options
                self.reached.set()
                await self._resume
            return await self._real(*arguments, **options)

        patch.setattr(owner, name, method)

    def release(self):
        self._resume.resolve(None)

    def disconnect(self):
        self._resume.fail(OutcomeUnknown("the connection broke"))

    async def deliver(self):
        """The request arrives, but its sender gets no reply."""
        await self._real(*self.arguments, **self._options)


class Stage(DatabaseFleet):
    """One host by default, without random faults. The ranges start at 0x40, 0x80 and 0xC0."""

    edits_functions = False

    @property
    def db(self):
        return self.hosts[0].server

    def _disturb_proposals(self):
        """The scene does that."""

    async def live(self):
        ended = trio.Event()

        async def run():
            await self._wait_ready()
            await self.scene(self)
            ended.set()

        async with trio.open_nursery() as self.nursery:
            self._come()
            self.nursery.start_soon(run)
            await self._need("the scene ends", ended.is_set)
            self.nursery.cancel_scope.cancel()

    async def _wait_ready(self):
        while not (all(host.ready for host in self.hosts) and self._led()):  # noqa: ASYNC110 - virtual time
            await trio.sleep(0.1)

    async def crash(self):
        self.hosts[0].stop(power_lost=True)
        self.world.after(0.1, self.hosts[0].restart)
        await self._wait_ready()

    def start(self, function, *arguments, **options):
        """Run a client in the background. Awaiting the result gives its value, or the type of its error."""
        result = Later()

        async def run():
            try:
                result.resolve(await function(*arguments, **options))
            except MultiraftError as error:
                result.resolve(type(error))

        self.hosts[0].tasks.start_soon(run)
        return result

    def hold(self, kind):
        """Hold the next log entry of this kind. Writes within one range take another path."""

        kinds = (kind, commands.CALLS) if kind == commands.WRITE else (kind,)

        def matches(_router, _key, verb, arguments):
            return verb in (PROPOSE, QUEUE) and cbor2.loads(arguments[1])[1] in kinds

        return Held(self.patch, Proposer, "send", matches)

    async def start_until(self, kind, function, *arguments, **options):
        """Run a client up to its first entry of this kind. Returns that entry and the client's result."""
        held, result = self.hold(kind), self.start(function, *arguments, **options)
        await held.reached.wait()
        return held, result

    async def expire(self, commit):
        """Ask for the expiry of a held Commit's receipt, as a leader does after ten minutes."""
        anchor, entry, _ = commit.arguments[-1]
        await self.db._local.sender.proposer.repeatable(Expire(anchor, ids=[commands.decode(entry).id]))


def play(scene, **changes):
    """Run `await scene(stage)`. Raises: SimulationFailed."""
    plan = attrs.evolve(
        draw_store_plan(0), **BUSY | {"hosts": 1, "faults": (), "leader_wait_s": 10.0} | changes
    )
    with pytest.MonkeyPatch.context() as patch:
        stage = Stage(plan, None, patch)
        stage.scene = scene
        run_fleet(stage)
