"""For all tests of ranges."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from multiraft.ranges.machine.machine import RangeMachines
from tests.ranges.machines import (
    open_machines,
)


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[RangeMachines]:
    made = open_machines(tmp_path / "new" / "kv")
    yield made
    made.close()
