"""Who has had its part of a group that was split off, as the hosts of its founders say.

Usually the new group's leader is on a host of the old one, and its log there tells. But its copies may move
away while a founder is down, and then nothing on the hosts of the old group tells. Without these questions
that would remember the half for ever: no member that answers could leave, and it could not be merged.

A host says yes once the member is in its log, or was, and never says no: whoever asks does it again.
"""

from __future__ import annotations

from collections.abc import Set
from typing import Final

import attrs

from multiraft.engine.environment import Departed
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.halves import Half
from multiraft.engine.groups.host_state import HostState
from multiraft.engine.peers.questions import Questions
from multiraft.messages import Hello
from multiraft.types import GroupId, MemberId

HAS_PART: Final = "has-part"
"""The topic. A question is the new group's id and the founder's, 8 bytes each, and the answer repeats it."""


@attrs.define(eq=False)
class _Asked:
    """A founder that is asked."""

    number: int = 0
    """Of the last question."""
    had: bool = False

    def resolve(self, value: object) -> None:  # noqa: ARG002 - there is one answer
        self.had = True

    def fail(self, error: Exception) -> None:
        """This host stops."""


class Founders:
    """Both sides of these questions."""

    def __init__(self, host: HostState, questions: Questions, departed: Departed) -> None:
        self._host = host
        self._questions = questions
        self._departed = departed
        self._asked: dict[tuple[GroupId, MemberId], _Asked] = {}
        """By new group and founder."""
        questions.responds[HAS_PART] = self._answer

    def had_part(self, group: Group, half: Half, founder: MemberId) -> bool:
        """Whether a member of `group` has its member of the new one, or had it, as far as is known here."""
        if founder == group.member_id:
            return self._is_known(half.group, founder)
        asked = self._asked.get((half.group, founder))
        return asked is not None and asked.had

    def ask(self, group: Group, half: Half) -> None:
        """Ask the founders of which that is not known. Whoever calls this does it again after a while."""
        for founder in half.founders:
            if self.had_part(group, half, founder) or founder == group.member_id:
                continue
            asked = self._asked.setdefault((half.group, founder), _Asked())
            self._questions.forget(asked.number)
            body = half.group.to_bytes(8, "big") + founder.to_bytes(8, "big")
            address = group.membership.members[founder].address
            asked.number = self._questions.ask(address, HAS_PART, body, asked)

    def keep(self, halves: Set[GroupId]) -> None:
        """Forget what was said about others: nobody remembers these."""
        for new, founder in [key for key in self._asked if key[0] not in halves]:
            self._questions.forget(self._asked.pop((new, founder)).number)

    def _answer(self, _: Hello, body: bytes) -> bytes | None:
        new, founder = int.from_bytes(body[:8], "big"), int.from_bytes(body[8:], "big")
        return body if self._is_known(new, founder) else None

    def _is_known(self, new: GroupId, founder: MemberId) -> bool:
        here = self._host.groups.get(new)  # so it is in the log
        return (here is not None and here.member_id == founder) or (new, founder) in self._departed
