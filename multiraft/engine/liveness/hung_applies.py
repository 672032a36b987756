"""Tells an `apply` that hangs from one that has much to do. From outside the machine they look the same.

But a group's other replicas get the same entries. If one of them has applied those quickly, the cause is on
this host: a disk of the machine's own, for example. Earlier releases do not answer, and so accuse nobody.
"""

from __future__ import annotations

import struct
from typing import Final

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.host_state import HostState
from multiraft.engine.peers.questions import Questions
from multiraft.messages import Hello
from multiraft.types import GroupId, Index

ASK: Final = "applied-quickly?"
YES: Final = "applied-quickly"
ENTRIES: Final = struct.Struct(">QQQ")
"""The body of both: a group, the index before the entries, and an index at or above the last of them."""
LONG_PART: Final = 0.1
"""Of `stall_timeout_s`. A replica whose call took longer is no witness."""
ASK_PART: Final = 0.5
"""Of the same. From then on other replicas are asked."""
ASK_S: Final = 0.5


class HungApplies:
    """Both sides of the question.

    Attributes:
        groups: Those whose present call hangs.
    """

    def __init__(self, host: HostState, questions: Questions) -> None:
        self._host, self._questions = host, questions
        self.groups: set[GroupId] = set()
        self._long_until: dict[GroupId, Index] = {}
        """For groups that have had a long call: its entries ended here at the latest."""
        self._asked: dict[GroupId, bytes] = {}
        self._ask_at = 0.0
        questions.hears[ASK], questions.hears[YES] = self._answer, self._answered

    def tick(self, now: float) -> None:
        host, timeout_s = self._host, self._host.config.stall_timeout_s
        if not (host.guard.running or self._asked):
            return
        suspects = []
        for call in [*host.guard.running]:  # a copy: workers change it
            group = host.groups.get(call.group)
            if group is not None and call.hook == "apply" and call.ran_s >= LONG_PART * timeout_s:
                self._long_until[group.id] = group.raft.committed
                if call.ran_s >= ASK_PART * timeout_s:
                    suspects.append(group)
        self._asked = {each.id: self._entries_of(each) for each in suspects}
        self.groups &= self._asked.keys()
        if suspects and now >= self._ask_at:
            self._ask_at = now + min(ASK_S, LONG_PART * timeout_s)
            for group in suspects:
                for peer in group.routes.values():
                    self._questions.tell(peer.address, ASK, self._asked[group.id])
        if len(self._long_until) > 2 * len(host.groups):
            self._long_until = {id_: each for id_, each in self._long_until.items() if id_ in host.groups}

    def _entries_of(self, group: Group) -> bytes:
        """The same for as long as the call lasts, although more is committed."""
        return self._asked.get(group.id) or ENTRIES.pack(group.id, group.applied, group.raft.committed)

    def _answer(self, peer: Hello, body: bytes) -> None:
        if len(body) != ENTRIES.size:
            return
        id_, before, last = ENTRIES.unpack(body)
        group = self._host.groups.get(id_)
        if group is not None and group.applied >= last and self._long_until.get(id_, 0) <= before:
            self._questions.tell(peer.address, YES, body)

    def _answered(self, _: Hello, body: bytes) -> None:
        self.groups.update(id_ for id_, asked in self._asked.items() if asked == body)
