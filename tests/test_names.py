"""Files and methods that the pages and comments name are there."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent
PAGE = (ROOT / "docs" / "architecture.md").read_text(encoding="utf-8")
CODE = sorted(set(re.findall(r"`([^`\n]+)`", PAGE)))
METHODS = [code for code in CODE if re.fullmatch(r"[A-Z]\w+\.\w+", code)]
FILES = [code for code in CODE if re.fullmatch(r"[\w/]+(/|\.py)", code)]


def methods() -> set[str]:
    """Those of all classes in the package, as `Class.method`."""
    found: set[str] = set()
    for room in ("multiraft", "storage", "transport"):
        for file in (ROOT / room).rglob("*.py"):
            for node in ast.walk(ast.parse(file.read_bytes())):
                if isinstance(node, ast.ClassDef):
                    found |= {
                        f"{node.name}.{each.name}"
                        for each in node.body
                        if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef)
                    }
    return found


def test_the_journey_names_methods_that_exist() -> None:
    assert len(METHODS) > 15
    assert set(METHODS) <= methods()


@pytest.mark.parametrize("name", FILES)
def test_what_looks_like_a_file_is_one(name: str) -> None:
    assert any((ROOT / folder / name).exists() for folder in ("", "multiraft"))


def test_files_that_pages_and_comments_name_are_there() -> None:
    """They are named without their folders, so only a file that is renamed makes them wrong."""
    files = [
        *(ROOT / "docs").glob("*.md"),
        *(file for room in ("multiraft", "storage", "transport") for file in (ROOT / room).rglob("*.py")),
    ]
    named = {
        (name, file.name)
        for file in files
        if not file.name.startswith("tutorial")  # its reader writes them
        for name in re.findall(r"\b\w+\.py\b", file.read_text(encoding="utf-8"))
    }
    there = {
        file.name
        for folder in ("multiraft", "storage", "transport", "tests", "bench", "docs")
        for file in (ROOT / folder).rglob("*.py")
    }
    assert [where for where in sorted(named) if where[0] not in there] == []
