"""How a host that closes leaves the calls between hosts: none is lost on the way.

    the host that closes                      another one
    refuses calls from now on
    asks: "do you know that I close?"  ->     calls others from now on
    hears that it does                 <-     the last call to that host has left before this
    answers what it still works on     ->
    asks again                         ->     has had all answers by now
    hears that it does                 <-
    closes its links

These questions stay behind all calls and answers. Without this the outcome of a call on its way would be
unknown, and a cluster could not be restarted host by host under writes.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from math import inf
from typing import Final

import trio

from multiraft.engine.host.asking import ask_once
from multiraft.engine.host.call_frames import CallFrames
from multiraft.engine.peers.questions import Questions
from multiraft.errors import HostUnreachable, MultiraftError
from multiraft.messages import Hello
from multiraft.runtime.tasks import run_each

CLOSES: Final = "call-closing"
"""The topic of that question."""
AGAIN_S: Final = 1.0
"""After so long it is asked again."""
SILENT_S: Final = 5.0
"""Who has not answered by then is not waited for."""
LOOK_S: Final = 0.01


class Farewell:
    """Both sides of it.

    Args:
        at_work: Whether calls of other hosts are worked on, or their answers still have to leave.
        stop_meeting: Keeps out hosts that have no link yet, and returns the addresses of those that have.
        closes: Hears of another host that closes.
    """

    def __init__(
        self,
        questions: Questions,
        frames: CallFrames,
        at_work: Callable[[], bool],
        stop_meeting: Callable[[], list[str]],
        closes: Callable[[Hello], None],
    ) -> None:
        self.said = False
        """This host closes, and takes no calls."""
        self.until = inf
        """When it gives up waiting for what is under way."""
        self._questions = questions
        self._frames = frames
        self._at_work = at_work
        self._stop_meeting = stop_meeting
        self._closes = closes
        self._closing: dict[str, tuple[int, int]] = {}
        """Other hosts that take none, by address: their ids, and which start of theirs it was."""
        self._left: dict[str, tuple[int, int]] = {}
        """The same for those whose link has gone down since."""
        questions.responds[CLOSES] = self._heard

    async def say(self, patience_s: float) -> None:
        """Return when no other host has a call under way to this one; at once if this was called before.

        Args:
            patience_s: For that, and for all else that this host finishes before it closes.
        """
        if self.said:
            return
        self.said, self.until = True, trio.current_time() + patience_s
        # A host may have a link to this one although the one to it was closed as unused, or is still opening.
        opening = [self._questions.link(each) for each in self._stop_meeting()]
        with trio.move_on_at(self.until):
            with trio.move_on_after(AGAIN_S):
                while any(each.up is None for each in opening):  # noqa: ASYNC110 - rare, and once
                    await trio.sleep(LOOK_S)
            await run_each(self._ask, self._questions.linked(), SILENT_S)
            while self._at_work():  # noqa: ASYNC110 - many tasks, at the end of a host's life
                await trio.sleep(LOOK_S)
            await run_each(self._ask, self._questions.linked(), SILENT_S)

    async def _ask(self, address: str) -> None:
        while self._questions.met(address):
            with suppress(MultiraftError):  # this host may fail now
                if await ask_once(self._questions, address, CLOSES, b"", AGAIN_S) is not None:
                    return
            if self._questions.silent_s(address):
                return  # it may stand still, and all others would wait with it

    # --- another host closes ------------------------------------------------------------------------

    def closes(self, address: str) -> bool:
        """Whether the host there takes no calls any more."""
        return address in self._closing

    def check(self, address: str) -> None:
        """Before a call leaves. Raises: HostUnreachable."""
        if self.closes(address):
            raise HostUnreachable(f"the host at {address} is closing")

    def _heard(self, peer: Hello, _: bytes) -> bytes:
        self._closing[peer.address] = peer.host_id, peer.epoch
        self._closes(peer)
        self._frames.send(peer.address)  # the answer says that the last call has left
        return b""

    def link_down(self, address: str) -> None:
        """It may have ended. Who calls it from now on finds out, or finds it started again."""
        if address in self._closing:
            self._left[address] = self._closing.pop(address)

    def has_left(self, peer: Hello) -> bool:
        """Whether that process has closed, so that answers to it need not be retried."""
        return self._left.get(peer.address) == (peer.host_id, peer.epoch)

    def link_up(self, peer: Hello) -> None:
        """There is a link to that host. It may have started again."""
        self._left.pop(peer.address, None)
        if self._closing.get(peer.address) != (peer.host_id, peer.epoch):
            self._closing.pop(peer.address, None)
