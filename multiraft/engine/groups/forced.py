"""The entry that begins a new generation: this member alone goes on, without anybody's consent.

It stands behind everything the host's log had when `force_new_group` was called, and is written
together with the commit index and the generation, in one batch: either all of it is on the disk or
nothing. Applied like any configuration change, at its place and again after a restart, it makes
one member the only voter and keeps all others as removed, so that no id comes back.

No leader takes such an entry from others: it is no `Change` (validation.py). A member that joins later starts
from a snapshot behind it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import Any, Final, cast

import attrs
import cbor2

from multiraft import cbor
from multiraft.engine.groups.members import Membership, random_id
from multiraft.engine.groups.unions import without
from multiraft.entries import skipped_entries
from multiraft.errors import MembershipRejected, SnapshotInvalid
from multiraft.messages import ConfChange, Snapshot
from multiraft.types import GroupId, Index, KeyRange, Member, MemberId, Role

_MARK: Final = cbor2.dumps(["forced", 0, ""])[:8]
"""How the context begins: an array of three, and the word."""

NOTHING_TAKEN: Final[Mapping[GroupId, KeyRange]] = MappingProxyType({})


@attrs.frozen
class Forced:
    """The member that goes on alone, and its address."""

    member: MemberId
    address: str

    def conf_change(self) -> ConfChange:
        return ConfChange(context=cbor2.dumps(["forced", self.member, self.address]))

    @classmethod
    def of(cls, change: ConfChange) -> Forced | None:
        """What `change` carries, if it is of this kind."""
        if not change.context.startswith(_MARK):
            return None
        _, member, address = cast("list[Any]", cbor.loads(change.context))
        return cls(int(member), str(address))

    def after(self, before: Membership, index: Index) -> Membership:
        """The members once it is in force at `index`."""
        members = {id_: attrs.evolve(each, role=Role.REMOVED) for id_, each in before.members.items()}
        members[self.member] = Member(self.member, self.address)
        # `added`: files of the generation before are not for members that come now.
        # What merges are under way is decided as before, by the logs of both groups here (unions.py).
        unions = without(before.unions, before.members.keys() - {self.member})
        return Membership(
            members,
            index,
            before.key_range,
            added=index,
            frozen=before.frozen,
            unions=unions,
            spent=before.spent,
            sealed=before.sealed,
        )


def point_of(
    source: Snapshot,
    path: str,
    member: MemberId,
    address: str,
    taken: Mapping[GroupId, KeyRange] = NOTHING_TAKEN,
    vacant: Sequence[KeyRange] = (),
) -> Snapshot:
    """Where a group begins that is restored from a file at `source`: one member, all others removed.

    Args:
        source: What the file says of itself.
        path: Of the file.
        member: The one.
        address: Of its host.
        taken: Other groups of the host's cluster, and their keys.
        vacant: Keys of that cluster that were dropped, or never created.

    Raises:
        SnapshotInvalid: The file's members cannot be read, or the new member is one of them.
        MembershipRejected: Another group has some of its keys, or some are vacant.
    """
    try:
        before = Membership.decode(source.data)
    except ValueError as error:
        raise SnapshotInvalid(f"{path}: {error}") from None
    if member in before.members:
        raise SnapshotInvalid(f"{path}: member {member} was in that group")
    own = before.key_range
    rival = next((group for group, keys in taken.items() if own is not None and own.meets(keys)), None)
    if rival is not None:
        raise MembershipRejected(
            f"group {rival} of this cluster has keys that are in {path}: both would answer for them. Restore "
            "the file on a host that is in no cluster"
        )
    if own is not None and any(own.meets(keys) for keys in vacant):
        raise MembershipRejected(
            f"this cluster has no range for the keys in {path}, or for some of them. Restore a later "
            "file, or a backup in a new cluster"
        )
    index = source.index + skipped_entries(random_id())
    after = Forced(member, address).after(before, index)
    return Snapshot(index, source.term, after.conf_state(), after.encode())
