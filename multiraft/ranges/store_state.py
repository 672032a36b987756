"""Reads and proposes the bootstrap record of a cluster without a directory group (machine/claims.py)."""

from __future__ import annotations

from typing import cast

from multiraft.engine.groups.group import Group
from multiraft.errors import ProposalDropped
from multiraft.ranges.machine.claims import CLAIM_BYTES
from multiraft.ranges.machine.machine import RangeMachine
from multiraft.ranges.model.legacy import encode_claim, encode_found
from multiraft.values import Refused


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
        stored = await group.propose(encode_found(value))
        if isinstance(stored, Refused):
            raise ProposalDropped(stored.reason)
        return cast("bytes", stored)

    def is_empty(self, group: Group) -> bool:
        return next(cast("RangeMachine", group.machine).keys.heads(b"", None), None) is None
