"""What the demo shows on a terminal: what happens, and a live table of the hosts."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from multiraft.cli.demo.workload import Ledger
from multiraft.counts import count

BAR = 24
"""Characters of the longest bar."""


class View:
    """Where the demo says what happens. `display` is rich's `Live`, or None if there is no terminal."""

    def __init__(self, display: Any) -> None:
        self.live = display is not None
        self.names: Mapping[str, str] = {}
        """Names of hosts by their addresses. The cluster only has numbers, in the order of joining."""
        self.page = ""
        """The URL of a host's page, while it is served; else empty."""
        self._display = display
        self._began = time.monotonic()
        self._steps: list[tuple[float, str]] = []
        self._found: Mapping[str, Any] = {}
        self._traffic = ""

    def step(self, text: str) -> None:
        self._steps.append((time.monotonic() - self._began, text))
        self._draw()

    def show(self, found: Mapping[str, Any] | None, writes_per_s: float, ledger: Ledger) -> None:
        """How the cluster is now; None: it says nothing yet."""
        self._found = found or self._found
        self._traffic = f"{writes_per_s:,.0f} writes/s, {len(ledger.acknowledged):,} acknowledged"
        if ledger.complaints:
            self._traffic += f", [red]{count(len(ledger.complaints), 'complaint')}[/]"
        self._draw()

    def verified(self, count: int) -> None:
        self._traffic = f"{count:,} read back"

    def _draw(self) -> None:
        if not self.live:
            return
        from rich.console import Group

        lines = [f"[dim]{at:5.0f} s[/]  {text}" for at, text in self._steps]
        lines[-1] = lines[-1].replace("[/]  ", "[/]  [bold]", 1) + "[/]"
        page = [f"[dim]web UI:[/] {self.page}"] if self.page else []
        self._display.update(Group(*lines, *self._table(), self._traffic, *page))

    def _name(self, host: Mapping[str, Any]) -> str:
        return self.names.get(host["address"], str(host["number"]))

    def _table(self) -> list[Any]:
        from rich.table import Table

        if not self._found:
            return [""]
        hosts = sorted(self._found["hosts"], key=self._name)
        most = max([1, *(each["copies"] for each in hosts)])
        table = Table(box=None, padding=(0, 2, 0, 0))
        for name in ("host", "state", "copies", "", "leads"):
            table.add_column(name, justify="right" if name in ("copies", "leads") else "left")
        for each in hosts:
            state, colour = each["state"], {"up": "green", "draining": "yellow"}.get(each["state"], "red")
            if each["silent_s"] is not None:
                state, colour = f"{state}, unreachable for {each['silent_s']:.0f} s", "red"
            bar = "█" * round(BAR * each["copies"] / most)
            table.add_row(
                self._name(each),
                f"[{colour}]{state}[/]",
                f"{each['copies']}",
                f"[{colour}]{bar:<{BAR}}[/]",
                "" if each["leading"] is None else str(each["leading"]),
            )
        waiting = self._found["waiting"]
        return [
            "",
            table,
            f"{waiting} of {count(self._found['total'], 'group')} moving" if waiting else "",
        ]


@contextmanager
def viewing() -> Iterator[View]:
    """A live view on standard error; nothing at all where that is no terminal."""
    if not sys.stderr.isatty():
        yield View(None)
        return
    from rich.console import Console
    from rich.live import Live

    with Live(console=Console(stderr=True), refresh_per_second=4) as live:
        yield View(live)
