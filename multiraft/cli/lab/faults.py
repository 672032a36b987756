"""Faults at given moments of the measured window: a host is killed, or stands still, and is back later."""

from __future__ import annotations

import signal
from collections.abc import Awaitable, Callable
from typing import Any

import attrs
import trio

from multiraft.cli.children import Child


@attrs.frozen
class Faults:
    """When the last host is lost, in seconds from the beginning of the window, and for how long."""

    kill_at: float | None = None
    pause_at: float | None = None
    away_s: float = 3.0

    def __bool__(self) -> bool:
        return bool(self.in_order())

    def in_order(self) -> list[tuple[float, str]]:
        planned = [(self.kill_at, "killed"), (self.pause_at, "paused")]
        return sorted((at, what) for at, what in planned if at is not None)

    def fault_in(self, seconds: float) -> str | None:
        """What is wrong with them in a window of `seconds`."""
        ends = 0.0
        for at, what in self.in_order():
            if at < ends:
                return f"the host is still away when it is to be {what} at {at:g} s"
            ends = at + self.away_s
        if ends >= seconds and self:
            return f"the host is away until {ends:g} s, and the window ends at {seconds:g} s"
        return None


async def inflict(
    faults: Faults,
    children: list[Child],
    start_again: Callable[[], Awaitable[None]],
    events: list[dict[str, Any]],
) -> None:
    """Do to the last of `children` what is planned, from now on, and note when it happened.

    Args:
        faults: What is planned.
        children: The hosts.
        start_again: Starts the last host after it was killed; returns when it answers.
        events: Gets a row for each thing that happened.
    """
    start = trio.current_time()
    host = len(children)

    def note(what: str) -> None:
        events.append({"at": round(trio.current_time() - start, 2), "host": host, "what": what})

    for at, what in faults.in_order():
        await trio.sleep_until(start + at)
        note(what)
        if what == "killed":
            await children[-1].kill()
            await trio.sleep(faults.away_s)
            restarted_at = round(trio.current_time() - start, 2)
            await start_again()
            note("back")
            events[-1]["restarted_at"] = restarted_at
            continue
        process = children[-1].process
        process.send_signal(signal.SIGSTOP)
        try:
            await trio.sleep(faults.away_s)
        finally:
            process.send_signal(signal.SIGCONT)  # or it could not end in order
        note("goes on")
