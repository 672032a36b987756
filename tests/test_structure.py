"""Calls go down, work goes up through queues: what imports cannot show about the engine's rooms. And lengths.

import-linter holds the imports. A callback that is handed to a constructor, or put into an attribute later,
leads up all the same, and at the place where it is called nobody sees whom it calls. So parts are handed
objects. Whoever needs another exception here says why it cannot be a queue or an object.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

from multiraft import Host
from multiraft.host.recovery_calls import RecoveryCalls

PACKAGE = Path(__file__).resolve().parents[1] / "multiraft"
ROOMS = ("groups", "queues", "peers", "liveness", "membership", "snapshots", "scheduler")

ALLOWED = {
    "Session.new_half": "a source of numbers, like `random`",
    "Replica.on_drained": "once, by the snapshot that waits for its group's machine",
    "MachineAccess.batch": "the program's own context manager",
}
"""Callbacks, by class and name, and why."""


def classes() -> Iterator[ast.ClassDef]:
    for file in (
        PACKAGE / "environment.py",
        *(file for room in ROOMS for file in (PACKAGE / room).glob("*.py")),
    ):
        for node in ast.walk(ast.parse(file.read_bytes())):
            if isinstance(node, ast.ClassDef):
                yield node


def is_call(annotation: ast.expr | None) -> bool:
    """Whether it is the type of one callback. A queue of calls, for a pass to make, is none."""
    return annotation is not None and ast.unparse(annotation).startswith(("Callable", "'Callable"))


def callbacks(made: ast.ClassDef) -> Iterator[str]:
    """Of one class: parameters of its constructor, fields, and attributes, that hold a callback."""
    for node in ast.walk(made):
        if isinstance(node, ast.FunctionDef) and node.name == "__init__":
            yield from (
                arg.arg for arg in (*node.args.args, *node.args.kwonlyargs) if is_call(arg.annotation)
            )
        elif isinstance(node, ast.AnnAssign) and is_call(node.annotation):
            match node.target:
                case ast.Attribute(value=ast.Name(id="self"), attr=name):
                    yield name
                case ast.Name(id=name) if node in made.body:
                    yield name


def test_parts_are_handed_objects_and_not_callbacks() -> None:
    found = {f"{made.name}.{name}" for made in classes() for name in callbacks(made)}
    assert found == set(ALLOWED)


def test_upper_layers_assign_no_attribute_of_a_host() -> None:
    """They attach themselves to `Host.upper`."""
    known = {*vars(Host), *vars(RecoveryCalls), "upper"}
    assigned = [
        f"{file.name}: {ast.unparse(node)}"
        for layer in ("admin", "cluster", "ranges", "bridge", "kv", "cli")
        for file in (PACKAGE / layer).rglob("*.py")
        for node in ast.walk(ast.parse(file.read_bytes()))
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
        if (owner := ast.unparse(node.value)).endswith(".upper")
        or (owner.endswith("host") and (node.attr in known or node.attr.startswith("_")))
    ]
    assert assigned == []


FUNCTION_LINES_MAX = 70
"""Without its docstring."""


def sources() -> Iterator[Path]:
    for folder in ("multiraft", "storage", "transport"):
        yield from (PACKAGE.parent / folder).rglob("*.py")


def test_no_function_is_too_long_to_read() -> None:
    long: list[str] = []
    for file in sources():
        text = file.read_text(encoding="utf-8")
        for node in ast.walk(ast.parse(text)):
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                first = node.body[1] if ast.get_docstring(node) and node.body[1:] else node.body[0]
                head = node.body[0].lineno - node.lineno
                if head + (node.end_lineno or 0) - first.lineno + 1 > FUNCTION_LINES_MAX:
                    long.append(f"{file.name}: {node.name}")
    assert long == []
