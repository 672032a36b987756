"""What commands print: results on standard output, progress on standard error if it is a terminal."""

from __future__ import annotations

import json
import shutil
import sys
import textwrap
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import rich.progress


class Progress:
    """Where long work says how far it is.

    Args:
        update: Replaces the line on the terminal. None: there is no terminal.
        prefix: Begins each text.
    """

    def __init__(self, update: Callable[[str], None] | None = None, prefix: str = "") -> None:
        self._update, self._prefix = update, prefix
        self.live = update is not None
        """False: nobody is watching, so do not spend anything on details."""

    def prefixed(self, prefix: str) -> Progress:
        return Progress(self._update, self._prefix + prefix)

    def say(self, text: str) -> None:
        """Replace what is shown."""
        if self._update is not None:
            self._update(self._prefix + text)

    def done(self, text: str) -> None:
        """A part of many minutes' work is done: a line in a file or a pipe, which sees nothing else of it."""
        if not self.live:
            print(self._prefix + text, file=sys.stderr, flush=True)


@contextmanager
def progress(wanted: bool = True) -> Iterator[Progress]:
    """A live line on the terminal; where standard error is none, only a line for each part that is done."""
    if not (wanted and sys.stderr.isatty()):
        yield Progress()
        return
    from rich.console import Console

    with Console(stderr=True).status("starting") as status:
        yield Progress(status.update)


def progress_bar(wanted: bool, *columns: Any) -> rich.progress.Progress:
    """A bar that shows only on a terminal. By default it has a count, a description and the elapsed time."""
    from rich.console import Console
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TimeElapsedColumn

    console = Console(stderr=True)
    columns = columns or (BarColumn(), MofNCompleteColumn(), "{task.description}", TimeElapsedColumn())
    return Progress(*columns, console=console, transient=True, disable=not (wanted and console.is_terminal))


def how_far(done: int, total: int, began: float) -> str:
    """How much is done, how fast, and how long the rest will take. `began`: by `time.monotonic`."""
    rate = done / max(time.monotonic() - began, 0.001)
    left = f", {(total - done) / rate:.0f} s left" if done else ""
    return f"{done:,} of {total:,}, {rate:,.0f}/s{left}"


def print_json(value: object) -> None:
    """One object on one line."""
    text = json.dumps(value, ensure_ascii=False)
    # JSON is UTF-8. In other locales, and for undecodable file names, only escapes keep it valid.
    literal = (sys.stdout.encoding or "").lower() == "utf-8" and text.isprintable()
    print(text if literal else json.dumps(value), flush=True)


def print_result(as_json: bool, value: object, text: str) -> None:
    """`value` for --json, otherwise `text`."""
    if as_json:
        print_json(value)
    else:
        print(text)


def print_facts(title: str, facts: Mapping[str, object]) -> None:
    """Names and values, aligned."""
    width = max(map(len, facts))
    print(title)
    for name, value in facts.items():
        print(f"  {name:<{width}}  {value}")
    sys.stdout.flush()


def print_table(
    title: str, columns: Sequence[str], rows: Iterable[Sequence[object]], *, reasons: bool = False
) -> None:
    """Aligned columns, one row a line. On a narrow terminal the last columns that do not fit are left out.

    Args:
        title: A line above it; empty: none.
        columns: Their names. What matters least stands last.
        reasons: The last column is never left out. Where it does not fit, it stands below its row.
    """
    cells = [
        columns,
        *(["" if cell is None else " ".join(str(cell).split()) for cell in row] for row in rows),
    ]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    while len(widths) > 2 and sum(widths) + 2 * len(widths) > _width():
        widths.pop()
    below = reasons and len(widths) < len(columns)
    if title:
        print(title)
    for row in cells:
        line = "  ".join(f"{cell:<{width}}" for cell, width in zip(row, widths, strict=False))
        print(f"  {line.rstrip()}"[: _width()])
        if below and row is not columns and row[-1]:
            indent = " " * 6
            print(
                textwrap.fill(
                    f"{columns[-1]}: {row[-1]}", _width(), initial_indent=indent, subsequent_indent=indent
                )
            )
    sys.stdout.flush()


def _width() -> int:
    """The width of the terminal; in a pipe lines have any length."""
    return shutil.get_terminal_size().columns if sys.stdout.isatty() else sys.maxsize
