"""Members elsewhere whose state machine failed, so that their group may have nobody who could lead it.

Whoever waits for a leader there is told so, and why, in place of waiting for one that cannot come. Hosts ask
each other only while somebody waits, once an election timeout, and about many groups at once.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from itertools import islice
from typing import Final, cast

import attrs
import cbor2

from multiraft import cbor
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.host_state import HostState
from multiraft.engine.peers.questions import Questions
from multiraft.errors import StateMachineFailed
from multiraft.messages import Hello
from multiraft.types import GroupId

STOPPED: Final = "stopped"
"""The topic. A question is a list of group ids, in CBOR. An answer is `[[id, generation, member, reason], …]`
of those whose state machine failed there."""

GROUPS_MAX: Final = 512
"""Asked about at a time. After the loss of a host very many may be waited for, and soon have leaders."""
REASON_MAX: Final = 500
"""Characters of a reason that go to other hosts."""


@attrs.define(eq=False)
class _Asked:
    """A host that is asked."""

    failures: Failures
    address: str
    number: int = 0

    def resolve(self, value: object) -> None:
        with suppress(cbor2.CBORDecodeError, TypeError, ValueError):
            for group, generation, member, reason in cbor.loads(cast("bytes", value)):
                self.failures.found[group][generation, member] = f"{reason} (at {self.address})"

    def fail(self, error: Exception) -> None:
        """This host stops."""


class Failures:
    """Both sides of these questions."""

    def __init__(self, host: HostState, questions: Questions) -> None:
        self._host = host
        self._questions = questions
        self._asked: list[_Asked] = []
        self._asked_at = -host.config.election_ticks
        self.found: defaultdict[GroupId, dict[tuple[int, int], str]] = defaultdict(dict)
        """What the last questions brought: reasons by generation and member."""
        questions.responds[STOPPED] = self._answer

    def ask(self, waited_for: Iterable[Group]) -> None:
        """Ask about those of these groups that have no leader; called each tick while there are any."""
        if self._host.ticks - self._asked_at < self._host.config.election_ticks:
            return
        leaderless = list(islice((group for group in waited_for if not group.raft.leader), GROUPS_MAX))
        if not leaderless:
            return
        self._asked_at = self._host.ticks
        groups: dict[str, list[GroupId]] = defaultdict(list)
        for group in leaderless:
            config = group.raft.tracker.config
            for member in group.membership.present:
                # Only voters count. The directory group's learners are all hosts, and each would be dialed.
                if member != group.member_id and (member in config.incoming or member in config.outgoing):
                    groups[group.membership.members[member].address].append(group.id)
        for asked in self._asked:
            self._questions.forget(asked.number)
        self._asked = [_Asked(self, address) for address in groups]
        self.found.clear()
        for asked in self._asked:
            body = cbor2.dumps(groups[asked.address])
            asked.number = self._questions.ask(asked.address, STOPPED, body, asked)

    def verdict(self, group: Group) -> StateMachineFailed | None:
        """Why the group gets no leader, as too few of its voters run; None: it may get one."""
        if group.raft.leader or group.id not in self.found:
            return None
        if self._host.ticks - self._asked_at > self._host.config.election_ticks:
            return None  # nobody has waited since, and hosts may have started again
        reasons = {
            member: reason
            for (generation, member), reason in self.found[group.id].items()
            if generation == group.generation
        }
        config = group.raft.tracker.config
        for voters in (config.incoming, config.outgoing):
            failed = [reasons[member] for member in voters if member in reasons]
            if failed and 2 * len(failed) >= len(voters):
                reason = f"too few members are left that could lead: {failed[0]}"
                return StateMachineFailed(reason, everywhere=True)
        return None

    def _answer(self, _: Hello, body: bytes) -> bytes | None:
        failed = []
        with suppress(cbor2.CBORDecodeError, TypeError, ValueError):
            for group in map(self._host.groups.get, cbor.loads(body)):
                if group is not None and isinstance(group.failed, StateMachineFailed):
                    reason = str(group.failed)[:REASON_MAX]
                    failed.append((group.id, group.generation, group.member_id, reason))
        return cbor2.dumps(failed) if failed else None
