"""Asks all hosts of a predefined cluster whether groups may begin (founding.py)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import cbor2
import trio

from multiraft.backoff import Backoff
from multiraft.engine.environment import Departed
from multiraft.engine.host.asking import ask_once
from multiraft.engine.host.founding import TOPIC, Founding, Plan, Told, Verdict, judge
from multiraft.engine.scheduler.scheduler import Scheduler
from multiraft.errors import ConfigError, MultiraftError
from multiraft.runtime.tasks import run_each
from multiraft.transport.http import HttpTransport
from multiraft.types import GroupId, MemberId

ASK_AGAIN_S_MIN: Final = 0.1
ASK_AGAIN_S_MAX: Final = 1.0
"""How long a question waits for its answer before it is asked again: it may be lost with a link."""

ROUND_S: Final = 3.0
"""How long a round of questions may take; who did not answer by then is named."""


class Founder:
    """The asking side."""

    def __init__(self, scheduler: Scheduler, departed: Departed, transport: HttpTransport) -> None:
        self._questions = scheduler.questions
        self._transport = transport
        self._founding = Founding(scheduler.groups, scheduler.merged, departed)
        self._questions.responds[TOPIC] = self._founding.respond

    async def ask(self, plan: Plan, own: MemberId, host_id: int, groups: Sequence[GroupId]) -> Verdict:
        """Ask all other hosts of `plan` once about `groups`, and judge what they say. Takes up to `ROUND_S`.

        From now on this host answers others by this plan.

        Raises:
            ConfigError: As `judge`, or the peers are other names of this host.
        """
        self._founding.plan, self._founding.own = plan, own
        others = [member.address for member in plan.membership.members.values() if member.id != own]
        answers = await self._ask_all(others, groups)
        aliases = [address for address in others if self._questions.met(address) == host_id]
        if 2 * len(aliases) > len(others):  # the groups would never have a majority
            own_address = plan.membership.members[own].address
            raise ConfigError("peers", f"{aliases[0]} is this host itself: list it once, as {own_address}")
        transport = self._transport
        found = {address: transport.refusal(address) or transport.one_way(address) for address in others}
        return judge(own, plan, groups, answers, {address: why for address, why in found.items() if why})

    async def _ask_all(self, others: Sequence[str], groups: Sequence[GroupId]) -> dict[str, Told | None]:
        answers: dict[str, Told | None] = dict.fromkeys(others)
        body = cbor2.dumps(groups)
        closed: list[MultiraftError] = []

        async def ask(address: str) -> None:
            backoff = Backoff(ASK_AGAIN_S_MIN, ASK_AGAIN_S_MAX)
            try:
                while answers[address] is None:
                    answer = await ask_once(self._questions, address, TOPIC, body, backoff.failed())
                    answers[address] = None if answer is None else Told.decode(answer)
            except MultiraftError as error:  # this host ends
                closed.append(error)
                scope.cancel()

        with trio.move_on_after(ROUND_S) as scope:
            await run_each(ask, others)
        if closed:
            raise closed[0]
        return answers
