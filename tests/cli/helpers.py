"""Running the command line as users do."""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import attrs

from tests.processes.forked import Command

ROOT = Path(__file__).parents[2]


@attrs.frozen
class Result:
    """What a command left behind."""

    status: int
    out: str
    error: str

    def last_object(self) -> dict[str, Any]:
        """The JSON object that `--json` promises as the last line."""
        found = json.loads(self.out.splitlines()[-1])
        assert isinstance(found, dict)
        return found


def command_line(*arguments: object) -> list[str]:
    return [sys.executable, "-m", "multiraft", *map(str, arguments)]


def multiraft(*arguments: object, timeout_s: float = 60) -> Result:
    """Run `multiraft ...` in a process of its own, without a terminal."""
    with TemporaryDirectory() as folder:
        out, error = Path(folder, "out"), Path(folder, "error")
        status = Command(arguments, str(error), out=str(out)).wait(timeout_s)
        return Result(status, out.read_text(), error.read_text())


def assert_one_clear_line(result: Result, *words: str, status: int) -> None:
    """An expected failure: its exit status, one line that says why, no traceback, no output."""
    assert result.status == status, result
    lines = [line for line in result.error.splitlines() if not re.match(r"\S+Z (info|warning) ", line)]
    assert len(lines) == 1, result.error
    assert lines[0].startswith("multiraft: error: ")
    for word in words:
        assert word in lines[0]
    assert "Traceback" not in result.error
    assert result.out == ""
