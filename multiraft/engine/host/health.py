"""Whether a host's groups are well, for probes, operators, the page and metrics.

A leader knows which of its members it hears. For a group that is led elsewhere this host goes by its own
links to the members' hosts, and asks hosts that send it no beats. Nothing is counted while groups work. Each
question has all groups looked at, in pieces, within a bounded share of the host's time.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from heapq import nsmallest
from itertools import groupby, islice
from math import inf
from time import thread_time
from typing import TYPE_CHECKING, Final

import attrs
import trio

from multiraft.engine.groups.causes import stop_reason
from multiraft.engine.groups.checks import is_inconsistent
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.host_state import HostState
from multiraft.engine.host.asking import ask_once
from multiraft.engine.membership.failures import REASON_MAX
from multiraft.engine.peers.questions import Questions
from multiraft.engine.raft.core import RaftRole
from multiraft.engine.raft.progress import ProgressState
from multiraft.errors import MultiraftError
from multiraft.runtime.tasks import run_each
from multiraft.status import (
    RANGES_MAX,
    TROUBLES_MAX,
    GroupTrouble,
    HostHealth,
    HostShare,
    StoppedReplica,
    Trouble,
    TroubleRange,
)
from multiraft.types import DIRECTORY, MemberId

if TYPE_CHECKING:
    from multiraft.engine.peers.peer import Peer

CACHED_S: Final = 10.0
KEPT_S: Final = 0.25
"""How long an answer holds for clients without credentials, who may ask as often as they like."""
SHARE: Final = 0.005
"""The part of the host's time that looking at very many groups may take."""
FREE_S: Final = 0.002
"""What a look may take without counting: with few groups each question gets what is true now."""
NEWS_S: Final = 10.0
NEWS_SHARE: Final = 0.05
"""The same for so long after a host fell silent, or came back: groups find new leaders then."""
PIECE_GROUPS: Final = 50
"""Groups that are looked at before other tasks have their turn."""
ALIVE: Final = "alive"
"""Topic (questions.py) of the question whether a host is alive: any answer will do."""
ANSWER_S: Final = 1.0
"""How long a host that was well may take to answer. One that was silent gets a tenth of it."""
LAGS: Final = (0.0, 10.0, 100.0, 1_000.0, 10_000.0, inf)
"""Bounds that members are counted by."""


class HealthCheck:
    """Looks at every group, now and then, when asked to."""

    def __init__(self, host: HostState, questions: Questions, address: str) -> None:
        """`address`: the host's own."""
        self._host = host
        self._questions = questions
        questions.responds[ALIVE] = lambda _, __: b""
        self._address = address
        self._unanswered: dict[str, float] = {}
        """Hosts that were asked and say nothing, and since when."""
        self._looking = trio.Lock()
        self._found: HostHealth | None = None
        self._found_at = 0.0
        self.unwell: list[Group] = []
        """Groups that were stopped, leaderless or behind. Each look makes a new list."""
        self._until = self._news_at = -inf
        self._unheard_then: set[str] = set()

    async def look(self, kept_s: float = 0.0) -> HostHealth:
        """How the groups are, as of `kept_s` ago at most, or some seconds ago with very many groups.

        A host that fell silent since then is noticed.
        """
        async with self._looking:
            if trio.current_time() >= self._until + kept_s or self._unheard() != self._unheard_then:
                if not kept_s:  # probes do not wait for others
                    await self._ask()
                unheard = self._unheard()
                if unheard != self._unheard_then:
                    self._news_at = trio.current_time()
                self._unheard_then = unheard
                self._found = await self._look()
            return self._aged(self._found)

    async def heard(self) -> set[str]:
        """See `Host.heard`."""
        async with self._looking:
            await self._ask()
        heard = {peer.address for peer in self._questions.neighbours() if peer.is_heard}
        return heard - self._unanswered.keys()

    def _unheard(self) -> set[str]:
        unheard = {peer.address for peer in self._questions.neighbours() if not peer.is_heard}
        return unheard.union(self._questions.hearsay or ())

    def _aged(self, found: HostHealth | None) -> HostHealth:
        """The same, with times as they are now."""
        assert found is not None
        ago = self._host.clock.now() - self._found_at
        hosts = [
            each if each.silent_s is None else attrs.evolve(each, silent_s=each.silent_s + ago)
            for each in found.hosts
        ]
        waits_s = found.without_leader_s + ago if found.without_leader else 0.0
        return attrs.evolve(found, hosts=tuple(hosts), without_leader_s=waits_s)

    async def _look(self) -> HostHealth:
        self._found_at = self._host.clock.now()
        look = _Look(self._found_at, self._address, self._unanswered, self._questions.silent_s)
        spent_s, began = 0.0, thread_time()
        groups = [group for group in self._host.groups.values() if group.removed is None]
        directory = None
        for place, group in enumerate(groups, 1):
            look.at(group)
            if group.id == DIRECTORY and self._host.keeper is not None:
                alone = _Look(self._found_at, self._address, self._unanswered, self._questions.silent_s)
                alone.at(group)
                directory = alone.health(1)
            if place % PIECE_GROUPS == 0:
                spent_s += thread_time() - began
                await trio.lowlevel.checkpoint()
                began = thread_time()
        health, self.unwell = look.health(len(groups)), look.unwell
        incomplete = 0 if self._host.keeper is None else self._host.keeper.incomplete_ranges()
        spent_s += thread_time() - began
        now = trio.current_time()
        share = NEWS_SHARE if now < self._news_at + NEWS_S else SHARE
        self._until = now + max(0.0, spent_s - FREE_S) / share
        return attrs.evolve(
            health, disk=self._host.disk_full, directory=directory, incomplete_ranges=incomplete
        )

    async def _ask(self) -> None:
        """Ask hosts that send no beats here whether they are alive."""
        # Two hosts send each other no regular beats if neither leads a group of the other.
        sessions = [peer.session for peer in self._questions.neighbours() if peer.session]
        quiet = [each.peer.address for each in sessions if each.is_open and not (each.led or each.followed)]
        before = self._unanswered
        self._unanswered = {address: before[address] for address in quiet if address in before}
        await run_each(self._ask_one, quiet)

    async def _ask_one(self, address: str) -> None:
        asked, timeout_s = self._host.clock.now(), ANSWER_S / 10 if address in self._unanswered else ANSWER_S
        with suppress(MultiraftError):  # this host closes
            if await ask_once(self._questions, address, ALIVE, b"", timeout_s) is None:
                self._unanswered.setdefault(address, asked)
            else:
                self._unanswered.pop(address, None)


class _Look:
    """What one look finds, group by group."""

    def __init__(
        self, now: float, address: str, unanswered: Mapping[str, float], silent_s: Callable[[str], float]
    ) -> None:
        self._now = now
        self._address = address
        self._unanswered = unanswered
        self._silent_s = silent_s
        self._far: dict[str, float] = {}
        """Members of the directory group without a route, and for how long their hosts have been silent."""
        self._counted: Counter[Trouble] = Counter()
        self._troubles: list[GroupTrouble] = []
        self._copies: Counter[Peer] = Counter()
        self._leading: Counter[Peer | None] = Counter()
        self._lags = dict.fromkeys(LAGS, 0)
        self._lag_entries = 0
        self._inconsistent: list[int] = []
        self.unwell: list[Group] = []

    def at(self, group: Group) -> None:
        if group.failed is not None:
            self._found(group, [Trouble.STOPPED], None, ())
            return
        if group.meta.suspects and is_inconsistent(group):
            self._inconsistent.append(group.id)
        found = []
        since_s = None
        if not group.raft.leader:
            found.append(Trouble.NO_LEADER)
            # A group that was just made, or opened, has none yet and lost none.
            since = group.no_leader_since
            since_s = 0.0 if since is None else max(0.0, self._now - since)  # it may be since this look began
        missing = self._missing(group)
        if missing:
            at_risk = not found and _is_at_risk(group, missing)
            found.append(Trouble.AT_RISK if at_risk else Trouble.UNDER_REPLICATED)
        if not group.caught_up:
            found.append(Trouble.BEHIND)
        if found:
            self._found(group, found, since_s, missing)

    def _found(
        self, group: Group, found: list[Trouble], since_s: float | None, missing: Iterable[MemberId]
    ) -> None:
        self._counted.update(found)
        if group.failed is not None or Trouble.NO_LEADER in found or Trouble.BEHIND in found:
            self.unwell.append(group)
        members = group.membership.members
        lacks = tuple([members[member].address for member in missing if member in members])
        self._troubles.append(GroupTrouble(group.id, min(found), since_s, lacks))

    def _missing(self, group: Group) -> list[MemberId]:
        """Members whose copy does not count now: they are not heard, or far behind."""
        raft, missing = group.raft, []
        leads = raft.role is RaftRole.LEADER
        if leads:
            self._leading[None] += 1
        elif raft.leader in group.routes:
            self._leading[group.routes[raft.leader]] += 1
        for member, progress in raft.tracker.others:
            peer = group.routes.get(member)
            if peer is not None:
                self._copies[peer] += 1
            linked = peer is not None and self._silent_since(peer) is None
            if leads:
                lag = max(0, raft.last_index - progress.match)
                self._lag_entries += lag
                self._lags[next(bound for bound in LAGS if lag <= bound)] += 1
                # A group at rest does not note who was active lately. Its attached members are alive, as
                # their hosts vouch for them.
                heard = progress.attachment is not None or (linked and progress.recent_active)
                there = heard and progress.state is ProgressState.REPLICATE
            elif peer is None and group.id == DIRECTORY and member in group.membership.members:
                address = group.membership.members[member].address
                there = not self._far.setdefault(address, self._silent_s(address))
            else:
                # Its leader may be known before the way to its host is.
                there = linked or (peer is None and member == raft.leader)
            if not there:
                missing.append(member)
        return missing

    def _silent_since(self, peer: Peer) -> float | None:
        """None: it is heard."""
        if not peer.is_heard:
            return peer.silent_since
        return self._unanswered.get(peer.address) if self._unanswered else None

    def health(self, groups: int) -> HostHealth:
        counted = self._counted
        waits = (each.since_s for each in self._troubles if each.since_s is not None)
        hosts = [HostShare(self._address, groups, self._leading[None], None)]
        for peer, copies in self._copies.items():
            since = self._silent_since(peer)
            silent_s = None if since is None else self._now - since
            hosts.append(HostShare(peer.address, copies, self._leading[peer], silent_s))
        linked = {each.address for each in hosts}
        hosts += [
            HostShare(at, 1, 0, silent_s or None) for at, silent_s in self._far.items() if at not in linked
        ]
        stopped = islice((each for each in self.unwell if each.failed is not None), TROUBLES_MAX)
        return HostHealth(
            groups=groups,
            without_leader=counted[Trouble.NO_LEADER],
            without_leader_s=max(waits, default=0.0),
            stopped=counted[Trouble.STOPPED],
            at_risk=counted[Trouble.AT_RISK],
            under_replicated=counted[Trouble.AT_RISK] + counted[Trouble.UNDER_REPLICATED],
            behind=counted[Trouble.BEHIND],
            hosts=tuple(sorted(hosts, key=lambda each: each.address)),
            worst=tuple(nsmallest(TROUBLES_MAX, self._troubles, key=lambda each: (each.what, each.group))),
            ranges=tuple(islice(_ranges(self._troubles), RANGES_MAX)),
            lags=self._lags,
            lag_entries=self._lag_entries,
            inconsistent=tuple(sorted(self._inconsistent)),
            stopped_replicas=tuple(
                StoppedReplica(each.id, self._address, stop_reason(each.failed, REASON_MAX))
                for each in stopped
            ),
        )


def _ranges(troubles: list[GroupTrouble]) -> Iterator[TroubleRange]:
    """Troubles of neighbouring groups as one: as a rule one range for each host that died."""
    ordered = enumerate(sorted(troubles, key=lambda each: each.group))
    for (what, _), alike in groupby(ordered, lambda found: (found[1].what, found[1].group - found[0])):
        groups = [each.group for _, each in alike]
        yield TroubleRange(what, groups[0], groups[-1])


def _is_at_risk(group: Group, missing: list[MemberId]) -> bool:
    """Whether the group stops if it loses one more voter."""
    config = group.raft.tracker.config
    return any(
        voters and len(voters) - len(voters.intersection(missing)) <= len(voters) // 2 + 1
        for voters in (config.incoming, config.outgoing)
        if voters.intersection(missing)
    )
