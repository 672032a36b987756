"""Calls and answers of one turn of the loop leave together: one frame for each host.

A frame costs both hosts many times what one more call in it does. A busy host of a cluster passes on dozens
of requests in a turn, each for another group.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Final

import attrs

from multiraft.engine.peers.questions import Questions
from multiraft.runtime.poller import Standby

WORDS_MAX: Final = 256
BYTES_MAX: Final = 64 << 10
"""A frame with so many words, or bytes, leaves at once."""

Told = Callable[[bool], None]
"""Hears whether a word has left. False: it certainly has not."""


@attrs.define(eq=False)
class _Frame:
    """What is gathered for one host."""

    words: list[tuple[str, bytes, Hashable]] = attrs.Factory(list)
    told: list[Told] = attrs.Factory(list)
    size: int = 0


class CallFrames:
    """Words for other hosts, until the turn ends."""

    def __init__(self, questions: Questions) -> None:
        self._questions = questions
        self.waiting: dict[str, _Frame] = {}
        """By address. Whatever else is said to that host must not overtake them: `send` comes first."""
        self._standby = Standby(self._send_all)

    def add(self, address: str, topic: str, body: bytes, owner: Hashable, told: Told) -> None:
        """Have a word leave by the end of this turn, behind those that were added before."""
        frame = self.waiting.get(address)
        if frame is None:
            frame = self.waiting[address] = _Frame()
            self._standby.wake()
        frame.words.append((topic, body, owner))
        frame.told.append(told)
        frame.size += len(body)
        if frame.size >= BYTES_MAX or len(frame.words) >= WORDS_MAX:
            self.send(address)

    def send(self, address: str) -> None:
        """What waits for that host leaves now."""
        frame = self.waiting.pop(address, None)
        if frame is not None:
            left = self._questions.tell_all(address, frame.words)
            for told in frame.told:
                told(left)

    def _send_all(self) -> bool:
        """A step, after which the task sleeps on."""
        while self.waiting:
            self.send(next(iter(self.waiting)))
        return False

    async def run(self) -> None:
        """For as long as the host is open."""
        while True:
            self._send_all()
            await self._standby.wait()
