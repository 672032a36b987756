"""What the hosts of a store have to agree on, once, for ever: the first word counts.

The first group has both in one row: how keys are divided, then who founds the cluster's directory. A backup
has the second of another cluster: whoever says it anew there names what that is to replace.
"""

from __future__ import annotations

from typing import Final, cast

from multiraft.cluster.bootstrap.state import FOUNDED, INSTEAD_OF, number_in
from multiraft.errors import ProposalDropped
from multiraft.groups.group import Group
from multiraft.kv.commands import (
    CLAIM_KEY,
    FOUND_PROTOCOL,
    Claim,
    Found,
    GetClaim,
    GetFounders,
    List,
    Refused,
    encode_claim,
    encode_found,
)
from multiraft.kv.keyspace import Keyspace

CLAIM_BYTES: Final = 32
"""Of the first part. What follows it there is the second."""


def claim(keys: Keyspace, command: Claim | Found) -> object:
    """Say it, unless it was said. Returns what stands."""
    row = keys.find(keys.parts.spaces[0].keys + CLAIM_KEY)
    if isinstance(command, Claim):
        if row is None:
            keys.writes[keys.parts.spaces[0].keys + CLAIM_KEY] = row = command.value
        return row[:CLAIM_BYTES]
    if row is None or len(row) < CLAIM_BYTES:
        return Refused("nobody has said yet how the keys are divided")
    said = row[CLAIM_BYTES:]
    instead_of = number_in(command.value, INSTEAD_OF)
    if not said or (instead_of and instead_of == number_in(said, FOUNDED)):
        said = command.value
        keys.writes[keys.parts.spaces[0].keys + CLAIM_KEY] = row[:CLAIM_BYTES] + said
    return said


def standing(keys: Keyspace, request: GetClaim | GetFounders) -> bytes | None:
    """What was said. None: nothing."""
    row = keys.find(keys.parts.spaces[0].keys + CLAIM_KEY) or b""
    return (row[:CLAIM_BYTES] if isinstance(request, GetClaim) else row[CLAIM_BYTES:]) or None


class StoreState:
    """The store's `BootstrapState`."""

    def claim(self, group: Group) -> bytes | None:
        return cast("bytes | None", group.stale_query(GetClaim()))

    def founders(self, group: Group) -> bytes | None:
        return cast("bytes | None", group.stale_query(GetFounders()))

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
        return not group.machine.query(List(count=1))
