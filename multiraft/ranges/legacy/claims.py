"""The bootstrap record of a cluster that started without a directory group: one row, with the empty key.

It holds the fingerprint of the initial ranges, then the directory group's first members. The first write of
each wins. A restored backup has the members of another cluster, which a proposal can name to replace them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, cast

from multiraft.cluster.bootstrap.state import FOUNDED, INSTEAD_OF, number_in
from multiraft.errors import ProposalDropped
from multiraft.groups.group import Group
from multiraft.ranges.legacy.commands import FOUND_PROTOCOL, encode_claim, encode_found
from multiraft.ranges.state.keyspace import Keyspace
from multiraft.ranges.values import Refused

if TYPE_CHECKING:
    from multiraft.ranges.machine import RangeMachine

CLAIM_BYTES: Final = 32


def claim(keys: Keyspace, value: bytes) -> object:
    row = keys.parts.spaces[0].keys
    stored = keys.state.find(row)
    if stored is None:
        keys.state.writes[row] = stored = value
    return stored[:CLAIM_BYTES]


def found(keys: Keyspace, value: bytes) -> object:
    row = keys.parts.spaces[0].keys
    stored = keys.state.find(row) or b""
    if len(stored) < CLAIM_BYTES:
        return Refused("the initial ranges have not been recorded yet")
    founders, replaced = stored[CLAIM_BYTES:], number_in(value, INSTEAD_OF)
    if not founders or (replaced and replaced == number_in(founders, FOUNDED)):
        founders = value
        keys.state.writes[row] = stored[:CLAIM_BYTES] + value
    return founders


def _record(machine: RangeMachine) -> bytes:
    return machine.keys.state.find(machine.keys.parts.spaces[0].keys) or b""


class StoreState:
    """The `BootstrapState` of ranges."""

    def claim(self, group: Group) -> bytes | None:
        return cast("bytes", group.stale_query(_record))[:CLAIM_BYTES] or None

    def founders(self, group: Group) -> bytes | None:
        return cast("bytes", group.stale_query(_record))[CLAIM_BYTES:] or None

    async def propose_claim(self, group: Group, value: bytes) -> bytes:
        return cast("bytes", await group.propose(encode_claim(value)))

    async def propose_founders(self, group: Group, value: bytes) -> bytes:
        if (older := group.older_host(FOUND_PROTOCOL)) is not None:  # it would stop at this entry
            raise ProposalDropped(f"the host at {older} runs an earlier version")
        stored = await group.propose(encode_found(value))
        if isinstance(stored, Refused):
            raise ProposalDropped(stored.reason)
        return cast("bytes", stored)

    def is_empty(self, group: Group) -> bool:
        return next(cast("RangeMachine", group.machine).keys.heads(b"", None), None) is None
