"""Which of a host's unwell groups are a reason to keep traffic away from it.

Only those whose trouble is this host's. A group that is broken, or has lost its quorum elsewhere, is the same
on all its hosts: if it counted, a load balancer would have none left for the other groups.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence, Set
from contextlib import suppress
from itertools import islice
from typing import Final

import cbor2
import trio

from multiraft import cbor
from multiraft.counts import count
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.guard import WRITING
from multiraft.engine.groups.host_state import HostState
from multiraft.engine.host.asking import ask_once
from multiraft.engine.host.upper import UpperLayers
from multiraft.engine.peers.questions import Questions
from multiraft.errors import MemberForgotten, MultiraftError
from multiraft.messages import Hello
from multiraft.runtime.tasks import run_each
from multiraft.types import DIRECTORY, GroupId, MemberId

NOT_RUNNING: Final = "not-running"
"""Topic (questions.py). It lists group ids, and the answer those that have no running replica there."""
ASKED_MAX: Final = 2048
"""Leaderless groups that are asked about. Further ones count against the host."""
ANSWER_S: Final = 0.25
"""How long a probe waits for another host. After that its previous answer holds."""
ASKED_TIMES: Final = 8
"""How often a host is asked before its replica counts as lost."""
PATIENCE_TIMEOUTS: Final = 4
"""Election timeouts for a group to replace its leader, and for a started host to reach the others.
A call that takes longer on all of a group's hosts counts as hung."""
LONG_HOOKS: Final = ("restore", WRITING)
HUNG_TIMES: Final = 30
"""On one host alone it must take so many times as long: one call of a replay can have many entries."""


class Readiness:
    """Judges the groups that `HealthCheck` found unwell."""

    def __init__(self, host: HostState, questions: Questions) -> None:
        self._host, self._questions = host, questions
        self._started = host.clock.now()
        self._patience_s = PATIENCE_TIMEOUTS * host.config.election_ticks * host.config.tick_interval_s
        self._not_running: dict[str, Set[GroupId]] = {}
        self._is_restarting = any(each != DIRECTORY for each in host.groups)
        """It started with groups, and has not been ready since."""
        self._judging = trio.Lock()
        self._judged: Sequence[Group] | None = None
        self._reasons: tuple[str, ...] = ()
        questions.responds[NOT_RUNNING] = self._answer

    async def reasons(self, unwell: Sequence[Group], upper: UpperLayers) -> tuple[str, ...]:
        """Each list is judged once, so probes cost no more than the health check allows."""
        async with self._judging:
            if unwell is not self._judged:
                self._reasons, self._judged = await self._judge(unwell, upper), unwell
                self._is_restarting &= bool(self._reasons)
            return self._reasons

    async def _judge(self, unwell: Sequence[Group], upper: UpperLayers) -> tuple[str, ...]:
        hung = await self._hung()
        unwell = [each for each in unwell if not upper.is_excused(each.id)]
        stopped = [each for each in unwell if (each.failed and not each.removed) or each.id in hung]
        running = [each for each in unwell if each.failed is None and each.id not in hung]
        leaderless = [each for each in running if not each.raft.leader]
        if leaderless and self._takes_part():
            await self._ask(_other_hosts(leaderless[:ASKED_MAX]))
            excused = {*filter(self._is_excused, leaderless)}
            running = [each for each in running if each not in excused]
        found = [
            (sum(not each.raft.leader for each in running), "without a leader"),
            (sum(not each.caught_up for each in running), "not caught up"),
        ]
        down = {**_other_hosts(stopped), **upper.rebuilds()}
        if down and (self._is_broken(stopped) or await self._is_mostly(down)):
            found.append((len(down), "stopped"))
        return tuple(f"{count(number, 'group')} {what}" for number, what in found if number)

    def _in_one_call(self, seconds: float) -> set[GroupId]:
        """Groups whose machine has been in one call for longer. Work on its whole state may take any time."""
        calls = [*self._host.guard.running]  # a copy: workers change it
        return {each.group for each in calls if each.hook not in LONG_HOOKS and each.ran_s > seconds}

    async def _hung(self) -> set[GroupId]:
        """Groups whose replay is stuck in one call. Waiting for them is of no use, as for stopped ones."""
        slow = filter(None, map(self._host.groups.get, self._in_one_call(self._patience_s)))
        others = _other_hosts(
            each for each in slow if each.replay_to or (each.catching_up and each.apply_queue)
        )
        if not others:
            return set()
        await self._ask(others)
        hung = self._in_one_call(HUNG_TIMES * self._patience_s) & others.keys()
        return hung | {
            group
            for group, addresses in others.items()
            if addresses and all(group in self._not_running.get(each, ()) for each in addresses)
        }

    def _is_broken(self, stopped: Sequence[Group]) -> bool:
        """Whether these stopped replicas say something about the whole host, however the others are."""
        groups = self._host.groups
        if DIRECTORY in groups:
            return groups[DIRECTORY] in stopped
        has_lost = any(isinstance(each.failed, MemberForgotten) or each.log.damage for each in stopped)
        return has_lost or all(each.failed is not None for each in groups.values())

    async def _is_mostly(self, down: Mapping[GroupId, Collection[str]]) -> bool:
        """Whether most groups are down only here. They still serve, but a deploy must halt at this host."""
        groups = self._host.groups
        total = len(groups) - (DIRECTORY in groups) + sum(each not in groups for each in down)
        # No other host could take the traffic of a lone one.
        most = total // 2 if any(self._questions.neighbours()) else max(1, total - 1)
        if not self._is_restarting:
            most = max(1, most)  # one group's failure is no reason, unless a new release may be the cause
        if len(down) <= most:
            return False
        asked = dict(islice(down.items(), ASKED_MAX))
        await self._ask(asked)
        only_here = asked.keys() - set[GroupId]().union(*self._not_running.values())
        return len(only_here) * len(down) > most * len(asked)

    def _is_not_running(self, group: Group, id_: MemberId) -> bool:
        member = group.membership.members.get(id_)
        return member is not None and group.id in self._not_running.get(member.address, ())

    def _takes_part(self) -> bool:
        """Whether this host is in touch with the others, so that a lack of leaders is not its own."""
        groups = self._host.groups
        if DIRECTORY in groups:
            return _is_led(groups[DIRECTORY])
        peers = self._questions.neighbours()
        hears_most = 2 * (1 + sum(each.is_heard for each in peers)) > 1 + len(peers)
        return hears_most and any(map(_is_led, groups.values()))

    def _is_excused(self, group: Group) -> bool:
        """Whether a leaderless group is in an ordinary election, or has too few voters left to hold one."""
        now, raft, since = self._host.clock.now(), group.raft, group.no_leader_since
        # After a start, `heard_commit` is out of reach until a leader has spoken: a restart gets no patience.
        if since is not None and now < since + self._patience_s and raft.committed >= raft.heard_commit:
            return True
        has_settled = now >= self._started + self._patience_s

        def may_vote(id_: MemberId) -> bool:
            return not self._is_not_running(group, id_) and (group.hears(id_) or not has_settled)

        config = raft.tracker.config
        halves = [each for each in (config.incoming, config.outgoing) if each]
        if not halves:  # it has yet to get its state, and no leader has offered it
            return has_settled
        return any(2 * sum(map(may_vote, each)) <= len(each) for each in halves)

    async def _ask(self, groups: Mapping[GroupId, Collection[str]]) -> None:
        asked = defaultdict[str, list[GroupId]](list)
        heard = {peer.address for peer in self._questions.neighbours() if peer.is_heard}
        for group, addresses in groups.items():
            for address in heard.intersection(addresses):
                asked[address].append(group)
        self._not_running = {each: self._not_running.get(each, frozenset()) for each in asked}

        async def ask(address: str) -> None:
            with suppress(MultiraftError, cbor2.CBORDecodeError, TypeError, ValueError):
                body = cbor2.dumps(asked[address])
                if (
                    answer := await ask_once(self._questions, address, NOT_RUNNING, body, ANSWER_S)
                ) is not None:
                    self._not_running[address] = {*cbor.loads(answer)}

        await run_each(ask, sorted(asked))

    async def running_at(self, group: GroupId, addresses: Iterable[str]) -> list[str]:
        """Those of these hosts that say that they run a replica of the group."""
        found: list[str] = []

        async def ask(address: str) -> None:
            # More than once: a question is lost while its link opens.
            for _ in range(ASKED_TIMES):
                answer = await ask_once(self._questions, address, NOT_RUNNING, cbor2.dumps([group]), ANSWER_S)
                if answer is not None:
                    found.extend([] if cbor.loads(answer) else [address])
                    return

        await run_each(ask, addresses)
        return sorted(found)

    def _answer(self, _: Hello, body: bytes) -> bytes | None:
        groups, hung = self._host.groups, self._in_one_call(self._patience_s)
        with suppress(cbor2.CBORDecodeError, TypeError, ValueError):
            ids = islice(cbor.loads(body), ASKED_MAX)
            return cbor2.dumps([id_ for id_ in ids if id_ not in groups or groups[id_].failed or id_ in hung])
        return None


def _other_hosts(groups: Iterable[Group]) -> dict[GroupId, Collection[str]]:
    return {
        group.id: [
            group.members[each].address for each in group.membership.present if each != group.member_id
        ]
        for group in groups
    }


def _is_led(group: Group) -> bool:
    return group.failed is None and bool(group.raft.leader)
