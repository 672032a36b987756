"""Rules of the layers that imports cannot show."""

import ast
import re
from pathlib import Path

import pytest

from multiraft import Host

PACKAGE = Path(__file__).resolve().parents[1] / "multiraft"


@pytest.mark.slow
def test_upper_layers_assign_no_attribute_of_a_host() -> None:
    """They attach themselves to `Host.upper`."""
    known = {*vars(Host), "upper"}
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


def test_upper_layers_use_no_private_attribute_of_a_host() -> None:
    """What they need of the engine is in `Host.upper.engine`. The simulator has hosts of its own kind."""
    used = [
        f"{file.relative_to(PACKAGE)}:{number}"
        for file in PACKAGE.rglob("*.py")
        if file.relative_to(PACKAGE).parts[0] not in ("engine", "storage", "testing", "transport")
        for number, line in enumerate(file.read_text().splitlines(), 1)
        if re.search(r"(host|engine)\._(?!_|replace\(|asdict\()|\._scheduler\b", line)
    ]
    assert used == []
