"""docs/tutorial-state-machine.md, followed to the letter, with each answer compared."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import attrs
import pytest

from multiraft.cli.ports import free_ports, reserve

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs" / "tutorial-state-machine.md").read_text(encoding="utf-8")
BLOCK = re.compile(
    r"^```(\w+)(?: title=\"([^\"]+)\")?\n(.*?)^```$|^<!-- (Ctrl-C): ([^>]+) -->$", re.MULTILINE | re.DOTALL
)
"""The comments stand where the text has its readers press it."""
UP = " serving "
"""What a host says when it is up; the page tells its readers to wait for it."""
PATIENCE_S = 60.0


@attrs.frozen
class Block:
    kind: str
    title: str
    text: str


BLOCKS = [
    Block(kind or key, title or terminal, text) for kind, title, text, key, terminal in BLOCK.findall(PAGE)
]


def free_decade() -> int:
    """What free ports begin with: the page tells them apart by their last digit."""
    while True:
        decade = free_ports(1)[0] // 10 + 1
        if all(reserve(10 * decade + last) for last in range(1, 6)):
            return decade


class Reader:
    """Somebody who does what the page says, in a folder of their own."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.decades = {name: str(free_decade()) for name in ("700", "800", "900")}
        self.environment = {
            **os.environ,
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "PYTHONPATH": f"{ROOT}:{folder}",
            "PYTHONUNBUFFERED": "1",
        }
        self.terminals: dict[str, subprocess.Popen[bytes]] = {}

    def here(self, text: str) -> str:
        """With ports that nobody else has: other tests, and other people, run hosts as well."""
        return re.sub(r"(?<=127\.0\.0\.1:)(700|800|900)(?=[\d{])", lambda port: self.decades[port[1]], text)

    def write(self, block: Block) -> None:
        (self.folder / block.title).write_text(self.here(block.text), encoding="utf-8")

    def start(self, terminal: str, command: str) -> None:
        """In a terminal where something runs already, Ctrl-C comes first."""
        self.stop(terminal)
        with (self.folder / f"{terminal}.log").open("wb") as log:
            self.terminals[terminal] = subprocess.Popen(
                ["bash", "-c", f"exec {self.here(command)}"],
                cwd=self.folder,
                env=self.environment,
                stdout=log,
                stderr=subprocess.STDOUT,
            )
        self.wait_until_up(terminal)

    def wait_until_up(self, terminal: str) -> None:
        until = time.monotonic() + PATIENCE_S
        while UP not in self.said(terminal):
            assert self.terminals[terminal].poll() is None, self.said(terminal)
            assert time.monotonic() < until, self.said(terminal)
            time.sleep(0.05)

    def said(self, terminal: str) -> str:
        return (self.folder / f"{terminal}.log").read_text(encoding="utf-8")

    def stop(self, terminal: str) -> None:
        if running := self.terminals.pop(terminal, None):
            running.send_signal(signal.SIGINT)
            assert running.wait(PATIENCE_S) == 0, self.said(terminal)

    def type(self, commands: str, answer: str | None) -> None:
        """What only looks is repeated until it says what the page says: its readers look again, too."""
        until = time.monotonic() + PATIENCE_S
        while True:
            done = subprocess.run(
                ["bash", "-ec", self.here(commands)],
                cwd=self.folder,
                env=self.environment,
                capture_output=True,
                text=True,
                timeout=2 * PATIENCE_S,
                check=False,
            )
            if done.returncode == 0 and (answer is None or fits(done.stdout, self.here(answer))):
                return
            assert " +" not in commands, done
            assert time.monotonic() < until, done
            time.sleep(0.5)


def fits(said: str, shown: str) -> bool:
    """On the page "…" stands for anything within a line, and any number of spaces for others."""
    lines, wanted = (text.strip().splitlines() for text in (said, shown))
    return len(lines) == len(wanted) and all(
        re.fullmatch(
            re.escape(" ".join(want.split())).replace("…", ".*").replace(r"\ ", " ?"), " ".join(line.split())
        )
        for line, want in zip(lines, wanted, strict=True)
    )


@contextmanager
def reading(folder: Path) -> Iterator[Reader]:
    reader = Reader(folder)
    try:
        yield reader
    finally:
        for running in reader.terminals.values():
            running.kill()
            running.wait()


@pytest.mark.waits
@pytest.mark.slow
def test_the_tutorial_works_as_it_stands(tmp_path: Path) -> None:
    with reading(tmp_path) as reader:
        for block, after in zip(BLOCKS, [*BLOCKS[1:], None], strict=True):
            answer = after.text if after is not None and after.kind == "text" else None
            match block:
                case Block("text") | Block(title="install"):
                    pass  # this test's own environment has the same in it
                case Block("Ctrl-C", terminal):
                    reader.stop(terminal)
                case Block("python"):
                    reader.write(block)
                case Block("sh", ""):
                    reader.type(block.text, answer)
                case Block("sh", terminal):
                    reader.start(terminal, block.text.strip())
                case _:
                    raise AssertionError(f"nobody knows what to do with {block}")
