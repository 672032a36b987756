"""Replies that are to come. Each gets its result once, and keeps its place in line."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from typing import TYPE_CHECKING, Any

import attrs

from multiraft.kv.commands import TWO_GROUPS, Moved, Operation, Refused, undone
from multiraft.kv.redis.failures import failure_text, may_be_applied
from multiraft.kv.redis.limits import GUARANTEED_BYTES, TOTAL_REPLY_BYTES_MAX
from multiraft.kv.redis.wire import OK, Raw, ReplyTooLarge, encode, error
from multiraft.kv.results import READ_TOO_LARGE, RESULT_BYTES_MAX, WRITE_TOO_LARGE, result_bytes

if TYPE_CHECKING:
    from multiraft.kv.redis.session import Session
    from multiraft.kv.redis.table import Plan


class Reply:
    """A reply that is to come. Whoever has its result calls one of the two, once."""

    __slots__ = ("_session", "_shape", "_write", "data", "read", "since")

    def __init__(self, session: Session, shape: Callable[[Any], object], write: bool) -> None:
        self._session = session
        self._shape = shape
        self._write = write
        self.data: bytes | None = None
        self.read: Plan | bytes | None = None
        """How to repeat a read: its plan, or the key of a GET."""
        self.since = session.server.tick
        session.begin(self)

    def resolve(self, value: object) -> None:
        if type(value) is Moved:
            self.moved(value, self)
        elif self.data is None:
            shaped = value if type(value) is Refused else self._shape(value)
            try:
                self.deliver(encode(shaped, self._session.resp3))
            except ReplyTooLarge as reason:
                self._discard("ERR", str(reason))

    def deliver(self, data: bytes) -> None:
        """Keep an encoded result if the memory limits allow it."""
        session = self._session
        if self.read is not None and session.defers(self, len(data)):
            return
        if len(data) > GUARANTEED_BYTES and session.total.replies + len(data) > TOTAL_REPLY_BYTES_MAX:
            self._discard(
                "TRYAGAIN", f"unread replies of all clients exceed {TOTAL_REPLY_BYTES_MAX >> 20} MiB"
            )
        else:
            self.end(data)

    def _discard(self, code: str, reason: str) -> None:
        self.end(error(f"UNKNOWN the command ran, but {reason}" if self._write else f"{code} {reason}"))

    def fail(self, trouble: Exception) -> None:
        if (moved := undone(trouble)) is not None:
            self.moved(moved, self)
        elif self.data is None:
            self.end(error(failure_text(trouble, write=self._write)))

    def moved(self, moved: Moved, waiter: Reply | Part) -> None:
        """A command has to go to another group, and `waiter` gets what comes of it there."""
        self._session.server.store.moved(moved, waiter)

    def end(self, data: bytes) -> None:
        self.data = data
        self._session.ended(self, len(data))


class Written(Reply):
    """The reply of a plain SET, by far the most common write: its result needs no look."""

    __slots__ = ()

    def resolve(self, value: object) -> None:
        if type(value) is Moved:
            self.moved(value, self)
        elif self.data is None:
            self.end(encode(value, False) if type(value) is Refused else OK)


class Found(Reply):
    """The reply of GET, by far the most common read."""

    __slots__ = ()

    def resolve(self, value: object) -> None:
        if self.data is None:
            found = value[0] if type(value) is list else value
            if type(found) is bytes:
                self.deliver(b"$%d\r\n%b\r\n" % (len(found), found))
            else:
                self.deliver(encode(found, self._session.resp3))


class Only(Reply):
    """The reply of one operation, whose result comes in a list."""

    __slots__ = ()

    def resolve(self, value: object) -> None:
        super().resolve(value[0] if type(value) is list else value)


class PartlyDone(Exception):
    """Of a command over several groups some parts were applied and others were not."""


class Joined:
    """Waits for the parts of a command whose keys lie in several groups."""

    def __init__(self, reply: Reply, count: int, parts: int) -> None:
        self._reply = reply
        self._results: list[object] = [None] * count
        self._left = parts
        self._done = 0
        self._room = RESULT_BYTES_MAX
        self._trouble: Exception | Refused | None = None

    def moved(self, moved: Moved, part: Part) -> None:
        """All keys of a part are another group's by now."""
        self._reply.moved(moved, part)

    def more(self, parts: int) -> None:
        """There are so many parts more."""
        self._left += parts

    def done(
        self, places: Sequence[int], results: Sequence[object], trouble: Exception | Refused | None
    ) -> None:
        if isinstance(trouble, Refused) and trouble.reason == WRITE_TOO_LARGE:
            trouble, self._room = None, -1  # this part was applied
        for place, result in zip(places, results, strict=False):
            self._room -= result_bytes(result)
            if self._room >= 0:
                self._results[place] = result
        if trouble is None:
            self._done += 1
        elif not (isinstance(self._trouble, Exception) and may_be_applied(self._trouble)):
            self._trouble = trouble  # never replaces "may be applied": the client would retry
        self._left -= 1
        if self._left:
            return
        if self._trouble is None and self._room < 0:
            self._reply.resolve(Refused(WRITE_TOO_LARGE if self._reply.read is None else READ_TOO_LARGE))
        elif self._trouble is None:
            self._reply.resolve(self._results)
        elif self._done:
            # The error of one part may say that nothing was applied. That is not true of the whole.
            reason = self._trouble.reason if isinstance(self._trouble, Refused) else self._trouble
            self._reply.fail(PartlyDone(f"only a part of the keys was reached ({reason})"))
        elif isinstance(self._trouble, Refused):
            self._reply.resolve(self._trouble)
        else:
            self._reply.fail(self._trouble)


@attrs.frozen(eq=False)
class Part:
    """Waits for the results at `places` of the whole."""

    whole: Joined
    places: Sequence[int]

    def resolve(self, value: object) -> None:
        if type(value) is Moved:
            self.whole.moved(value, self)
        elif type(value) is Refused:  # the command as a whole, so nothing was done
            self.end((), value)
        else:
            self.end(value if type(value) is list else (), None)

    def fail(self, trouble: Exception) -> None:
        if (moved := undone(trouble)) is not None:
            self.whole.moved(moved, self)
        else:
            self.end((), trouble)

    def end(self, results: Sequence[object], trouble: Exception | Refused | None) -> None:
        self.whole.done(self.places, results, trouble)


@attrs.frozen(eq=False)
class WrittenPart(Part):
    """The same of a write with several keys. If they come to lie in two groups it is done key by key.

    What its client writes later would overtake it then, so that waits (`Session.begin_together`).
    """

    session: Session
    place: Hashable
    operations: Sequence[Operation]

    def resolve(self, value: object) -> None:
        if value != TWO_GROUPS:
            super().resolve(value)
        else:
            self.session.server.store.in_order([each[1] for each in self.operations], self._submit_each)

    def _submit_each(self) -> None:
        self.whole.more(len(self.places) - 1)
        for number, operation in zip(self.places, self.operations, strict=True):
            self.session.submit([operation], True, Part(self.whole, [number]))
        self.session.end_together(self.place, self)

    def end(self, results: Sequence[object], trouble: Exception | Refused | None) -> None:
        self.session.end_together(self.place, self)
        super().end(results, trouble)


def replies_of(plans: Sequence[Plan | bytes], results: Sequence[object]) -> list[object]:
    """What EXEC answers: an array of the commands' replies."""
    parts: list[object] = []
    at = 0
    for plan in plans:
        if isinstance(plan, bytes):
            parts.append(Raw(plan))
            continue
        mine = results[at : at + len(plan.operations)]
        at += len(plan.operations)
        result: object = mine if plan.several else mine[0]
        parts.append(result if isinstance(result, Refused) else plan.shape(result))
    return parts
