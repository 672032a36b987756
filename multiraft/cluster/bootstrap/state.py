"""What a cluster without a directory group stores in the state machine of its first group."""

from __future__ import annotations

from io import BytesIO
from typing import TYPE_CHECKING, Protocol

import cbor2

if TYPE_CHECKING:
    from multiraft.engine.groups.group import Group

FOUNDED, MEMBERS, SAID_IN, INSTEAD_OF = range(4)
"""What is said of the founders: the directory's generation; its first members; the generation of the group in
which it is said; and the generation of another cluster's directory, whose founders stood there, or 0.

The last two are a list of their own behind the first: a host of an earlier version that was away when that
was said reads the first alone."""


class BootstrapState(Protocol):
    """Two write-once values: the fingerprint of the initial ranges, and the directory group's first members.

    Reads use the local replica, and return None before the first write. Proposals return the stored value.
    """

    def claim(self, group: Group) -> bytes | None: ...

    def founders(self, group: Group) -> bytes | None: ...

    async def propose_claim(self, group: Group, value: bytes) -> bytes: ...

    async def propose_founders(self, group: Group, value: bytes) -> bytes: ...

    def is_empty(self, group: Group) -> bool:
        """Whether the local replica holds no application data. Must also work on a stopped group."""


def number_in(founders: bytes, place: int) -> int | None:
    """A part of what was said of them. None: it has none, as an earlier version did not add it."""
    decoder = cbor2.CBORDecoder(BytesIO(founders))
    try:
        parts = decoder.decode()
        return int(parts[place] if place < SAID_IN else decoder.decode()[place - SAID_IN])
    except (cbor2.CBORDecodeError, IndexError, TypeError, ValueError):
        return None
