"""Calls the size hooks of a state machine and checks their results, for clusters and `check_machine`."""

from __future__ import annotations

from multiraft.interfaces import StateMachine


def measured(machine: StateMachine, limit: int) -> tuple[int, bytes | None]:
    """The machine's size, 0 if unknown, and where to split it if that is above `limit`.

    Raises: ValueError, and whatever the size hooks raise.
    """
    size: object = machine.estimate_size()
    if size is None:
        return 0, None
    if not isinstance(size, int) or not 0 <= size < 1 << 63:
        raise ValueError(f"estimate_size returned {size!r}: return a number of bytes as an int, or None")
    key: object = machine.choose_split_key() if size > limit else None
    if key is None or (isinstance(key, bytes) and (machine.key_range is None or key in machine.key_range)):
        return size, key
    raise ValueError(f"choose_split_key returned {key!r}: return bytes in {machine.key_range}, or None")
