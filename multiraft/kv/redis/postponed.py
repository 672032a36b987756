"""Keeps the order of a pipeline whose keys are in several ranges, at the cost of one MULTI."""

from __future__ import annotations

from typing import TYPE_CHECKING

from multiraft.errors import MultiraftError
from multiraft.kv.redis.commands.reply import Reply
from multiraft.kv.redis.failures import may_concern_one
from multiraft.kv.redis.multi import run_batch
from multiraft.kv.redis.replies import Planned

if TYPE_CHECKING:
    from multiraft.kv.redis.session import Session


class Postponed:
    """Commands that must not take effect before earlier ones in another range.

    If each waited for the one before, a pipeline would take a round trip for every command. So they collect
    until the earlier ones have ended, and then form one atomic batch, in which nobody can see another order.
    """

    def __init__(self, session: Session, *, is_due: bool) -> None:
        self._session = session
        self.replies: list[Planned] = []
        """In order. Each has its plan as its `request`."""
        self.sets = 0
        """How many are plain SETs, whose replies need no room, until the first of all starts."""
        self.is_due = is_due
        """All earlier commands have ended, and these have not started."""
        self.is_in_doubt = False
        """An earlier write has an unknown outcome, so these could overtake it."""
        self.separate = 0
        """So many of the first run one by one: their batch was refused, perhaps for only one of them."""

    async def run(self) -> dict[int, Reply]:
        """Returns the replies by position. Empty: nothing was applied, and they have to run separately."""
        try:
            return await run_batch(self._session, dict(enumerate(each.request for each in self.replies)), ())
        except MultiraftError as error:
            if not may_concern_one(error):
                raise
            return {}

    def reply(self, values: dict[int, Reply]) -> None:
        for at, value in values.items():
            self.replies[at].request = None  # a read must not be repeated, as later writes are applied
            self.replies[at].reply(value)

    def fail(self, cause: Exception) -> None:
        for each in self.replies:
            each.fail(cause)
