"""What a report holds, and how it gets into its file and out of it again.

The page (page.py) carries the figures it shows as JSON, so that a later report can be compared with it.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import sys
from collections.abc import Sequence
from datetime import datetime
from pathlib import Path
from typing import Any

from multiraft import __version__
from multiraft.cli.lab.machine import machine
from multiraft.cli.lab.page import page_of
from multiraft.cli.lab.sweep import Point
from multiraft.config import is_confidential, masked
from multiraft.errors import NOT_SHOWN, MultiraftError, without_credentials

FORMAT = 1
"""Of the figures in the file. A later one may say more; what this one reads must stay."""
FIGURES = re.compile(r'<script type="application/json" id="figures">(.*?)</script>', re.DOTALL)


class NoReport(MultiraftError):
    """A file is not what `--report` writes, or there is no place for one."""


def document_of(
    points: Sequence[Point],
    results: Sequence[dict[str, Any]],
    data_dir: str | None,
    fit: dict[str, Any] | None = None,
) -> dict[str, Any]:
    """All that a report says. Looks at the machine, which takes a second."""
    return {
        "format": FORMAT,
        "at": datetime.now().astimezone().isoformat(timespec="seconds"),
        "version": __version__,
        "command": shlex.join(["multiraft", *map(_shown, sys.argv[1:])]),
        "machine": machine(data_dir, with_disk=not any(point.plan.connect for point in points)),
        "points": [
            {
                "settings": masked(point.plan.settings),
                "result": {name: part for name, part in result.items() if name != "counters_per_host"},
                "spread": point.spread(),
                "median": point.runs.index(point.median),
                "runs": [
                    {name: part for name, part in run.items() if name != "counters"} for run in point.runs
                ],
            }
            for point, result in zip(points, results, strict=True)
        ],
        "fit": fit,
    }


def _shown(argument: str) -> str:
    """Without the value of a `--set` that is a token or a password."""
    found = re.match(r"(--set=)?\s*(\w+)\s*=", argument)
    return found[0] + NOT_SHOWN if found and is_confidential(found[2]) else without_credentials(argument)


def check_place(path: str) -> None:
    """Before anything is measured: a report can be written there. Raises: NoReport."""
    folder = os.path.dirname(os.path.abspath(path))
    if os.path.isdir(path):
        raise NoReport(f"the report cannot be written: {path} is a directory")
    if not os.path.isdir(folder):
        raise NoReport(f"the report cannot be written: there is no directory {folder}")
    if not os.access(path if os.path.exists(path) else folder, os.W_OK):
        raise NoReport(f"the report cannot be written: no permission for {path}")


def write_report(path: str, document: dict[str, Any], earlier: Sequence[dict[str, Any]]) -> None:
    """Write the page; an old one in its place is replaced as a whole. Raises: OSError."""
    # No "</script>" in a setting or a path may end the element; JSON reads \u003c as "<".
    figures = json.dumps(document, ensure_ascii=False, separators=(",", ":")).replace("<", "\\u003c")
    page = page_of(document, earlier, figures)
    made = f"{path}.{os.getpid()}.tmp"
    try:
        Path(made).write_text(page, encoding="utf-8")
        os.replace(made, path)
    finally:
        Path(made).unlink(missing_ok=True)


def read_report(path: str) -> dict[str, Any]:
    """The figures of an earlier report, with the file's `name`.

    Raises:
        NoReport: There is no such file, or `--report` did not write it.
    """
    try:
        text = Path(path).read_text(encoding="utf-8")
    except OSError as error:
        raise NoReport(f"cannot read {path}: {error.strerror}") from None
    except ValueError:
        raise NoReport(f"{path} is not a report of multiraft bench") from None
    found = FIGURES.search(text)
    try:
        document: Any = json.loads(found[1]) if found else None
    except ValueError:
        document = None
    if not isinstance(document, dict) or not isinstance(document.get("format"), int):
        raise NoReport(f"{path} is not a report of multiraft bench")
    if document["format"] > FORMAT:
        raise NoReport(f"{path} was written by a later version ({document.get('version')})")
    return {**document, "name": Path(path).stem}
