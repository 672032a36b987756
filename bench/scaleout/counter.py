"""The function of the hosts that `run.py` starts."""

from typing import Any

from multiraft.ranges import function


@function("add")
def add(item: Any, amount: int) -> None:
    item.value = b"%d" % (int(item.value or 0) + amount)
