"""The bootstrap record of a cluster that started without a directory group: one row, with the empty key.

It holds the fingerprint of the initial ranges, then the directory group's first members. The first write of
each wins. A restored backup has the members of another cluster, which a proposal can name to replace them.
"""

from __future__ import annotations

from typing import Final

from multiraft.cluster.bootstrap.state import FOUNDED, INSTEAD_OF, number_in
from multiraft.ranges.machine.keyspace import Keyspace
from multiraft.values import Refused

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
