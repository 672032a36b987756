"""Who belongs to a group and where they live: the engine's side of a configuration.

The core knows members by id alone (`ConfState`); addresses and roles are kept here, encoded
into `Snapshot.data` so that whoever gets a snapshot also learns where the members are.
"""

from __future__ import annotations

import enum
import hashlib
import random
from collections.abc import Collection, Iterable, Mapping
from functools import lru_cache
from typing import Final

import attrs
import cbor2

from multiraft.config import dialable
from multiraft.engine.groups.formats import SHARED_MAX, filled, pack, unpack
from multiraft.engine.groups.halves import HALVES_MAX, SPLITS_SINCE, Half, Split
from multiraft.engine.groups.unions import (
    FROZEN,
    NOT_DONE_WITH,
    UNIONS_MAX,
    UNIONS_SINCE,
    Freeze,
    Gone,
    Merging,
    Thaw,
    Union,
    Unite,
    freeze_of,
    joined,
    keys_of,
    merging_of,
    row_of,
    without,
)
from multiraft.error_kinds import Kind
from multiraft.errors import ConfigError, LaterVersion, MembershipRejected
from multiraft.messages import ConfChange, ConfChangeType, ConfState
from multiraft.types import RANDOM_ID_MAX, GroupId, Index, KeyRange, Member, MemberId, Role

MEMBER_ID_MAX = (1 << 63) - 1

PICK_SPAN: Final = 1 << 40
"""Ids that are picked for new members are above `Membership.spent`, by so much at most. So two hosts that
join at once hardly ever pick the same."""

SPENT_MAX: Final = MEMBER_ID_MAX - PICK_SPAN
"""How far `Membership.spent` may rise: for some 16 million members. Later ones stay listed when removed."""

FORGETS_SINCE: Final = 4
"""The format of changes and lists of members that forget who was removed (formats.py)."""


KEYS_SINCE: Final = 5
"""The format of changes that give a group its keys."""


SEALS_SINCE: Final = 7
"""The format of changes that seal a group, and of its list of members afterwards."""

SEALED: Final = "the range is being dropped"
UNDER_WAY: Final = "another change is under way"


class Verb(enum.IntEnum):
    """What is done to one member. The numbers are in logs."""

    ADD = 0
    REMOVE = 1
    UPDATE = 2
    PROMOTE = 3
    DEMOTE = 4


_RAFT_CHANGES = {
    Verb.REMOVE: ConfChangeType.REMOVE_NODE,
    Verb.UPDATE: ConfChangeType.UPDATE_NODE,
    Verb.PROMOTE: ConfChangeType.ADD_NODE,
    Verb.DEMOTE: ConfChangeType.ADD_LEARNER_NODE,
}


@attrs.frozen
class Step:
    """One member's part in a change. `address` for ADD and UPDATE, `role` for ADD."""

    verb: Verb
    id: MemberId
    address: str = ""
    role: Role = Role.VOTER

    def raft_change(self) -> tuple[ConfChangeType, MemberId]:
        if self.verb is Verb.ADD:
            return _RAFT_CHANGES[Verb.PROMOTE if self.role is Role.VOTER else Verb.DEMOTE], self.id
        return _RAFT_CHANGES[self.verb], self.id


@attrs.frozen
class Change:
    """What a program asked for: travels in `ConfChange.context`, which the core does not read.

    `expected` is the version that the membership must have; None: any.
    """

    steps: tuple[Step, ...] = ()
    expected: Index | None = None
    split: Split | None = None
    """Set: the group divides, and no member changes."""
    settled: tuple[GroupId, ...] = ()
    """Groups that were split off and that each founder has now: `Membership.halves` forgets them."""
    merging: Merging | None = None
    """Set: a step of taking one group into another, and no member changes."""
    spent: MemberId = 0
    """Up to which id the members that earlier changes removed are forgotten; see `Membership`."""
    keys: KeyRange | None = None
    """Set: a group that was made for no keys is for these from now on, and no member changes."""
    seal: bool = False
    """See `Membership.sealed`. No member changes."""

    def conf_change(self) -> ConfChange:
        """As raft wants it: several steps make it joint, and it leaves that by itself (thesis §4.3)."""
        changes = tuple(step.raft_change() for step in self.steps)
        return ConfChange(changes or _NO_MEMBER_CHANGES, context=self.encode())

    def resigns(self, member: MemberId) -> bool:
        """Whether `member` may not lead any more after it."""
        return any(s.id == member and s.verb in (Verb.REMOVE, Verb.DEMOTE) for s in self.steps)

    def removes(self, member: MemberId) -> bool:
        return any(step.id == member and step.verb is Verb.REMOVE for step in self.steps)

    def encode(self) -> bytes:
        rows = [[int(step.verb), step.id, step.address, step.role.value] for step in self.steps]
        split = None if self.split is None else attrs.astuple(self.split)
        merging = row_of(self.merging)
        fields = self.expected, rows, split, self.settled, merging, self.spent
        if self.seal:
            return pack(*fields, None, True, since=SEALS_SINCE)
        if self.keys is not None:
            return pack(*fields, attrs.astuple(self.keys), since=KEYS_SINCE)
        if self.spent:
            return pack(*fields, since=FORGETS_SINCE)
        if merging is not None:
            return pack(*fields[:5], since=UNIONS_SINCE)
        if split is not None or self.settled:
            return pack(*fields[:4], since=SPLITS_SINCE)
        return pack(*fields[:2])

    @classmethod
    @lru_cache(maxsize=64)  # each step on an entry's way asks
    def of(cls, proposed: ConfChange) -> Change:
        """The change that `proposed` carries.

        Raises:
            MembershipRejected: It carries none, or another one than it has for raft.
            LaterVersion: Hosts of another version know what it is.
        """
        try:
            expected, rows, *more = unpack(proposed.context, "a change of members")
            steps = tuple(Step(Verb(v), int(i), str(address), Role(role)) for v, i, address, role in rows)
            split, settled, merging, spent, keys, seal = filled(more, None, (), None, 0, None, False)
            change = cls(
                steps,
                None if expected is None else int(expected),
                None if split is None else Split.decoded(split),
                tuple(int(group) for group in settled),
                merging_of(merging),
                int(spent),
                keys_of(keys),
                bool(seal),
            )
        except (TypeError, ValueError) as error:
            raise MembershipRejected(f"not a change of members: {error}") from None
        if change.conf_change() != proposed:
            raise MembershipRejected("not a change of members: it contradicts itself")
        return change

    @classmethod
    def place_in(cls, payload: bytes) -> Split | Unite | None:
        """What an entry has a group's machine do in its place: divide, or take in another."""
        try:  # the entry that ends a joint change is empty
            change = cls.of(ConfChange.decode(payload)) if payload else cls()
        except (MembershipRejected, LaterVersion, ValueError):
            return None
        return change.merging if isinstance(change.merging, Unite) else change.split


_NO_MEMBER_CHANGES: Final = ((ConfChangeType.UPDATE_NODE, 0),)
"""What a change is to the core that concerns no member: one at a time all the same, each in its place."""


@attrs.frozen
class Membership:
    """The members of one group at one index.

    `version` is the index of the last configuration entry in it; 0: as the group was made. While
    a joint change is under way, the members are already listed as they will be.

    `key_range` has the keys that the group is for, where it was given some. They stand here so that every
    member has them wherever it begins: with the group, a snapshot, or the state of a durable machine.

    `added` is the version that the last new member came with, or a later one: a snapshot from before it is
    not for that member. `halves` are the groups that were split off and that some founder may lack.

    `frozen`: the group is about to be taken into another; what follows in its log reaches no
    machine. `unions` are the groups that were taken in, and that some host may still have.

    Who was removed stays listed as `Role.REMOVED`, so that the id never comes back. That is for ever where
    people give ids. A group whose hosts pick them may forget such members: up to `spent`, an id that is not
    listed was removed, or never came to be, and never will. So whoever comes later needs a higher one.
    """

    members: Mapping[MemberId, Member]
    version: Index = 0
    key_range: KeyRange | None = None
    added: Index = attrs.field(default=0, eq=False)
    halves: tuple[Half, ...] = ()
    frozen: Freeze | None = None
    unions: tuple[Union, ...] = ()
    spent: MemberId = 0
    sealed: bool = False
    """The range is being dropped. Its keys and members are final, and its cluster stops serving it."""

    def after(self, applied: ConfChange, index: Index) -> Membership:
        """The members once the entry at `index` is applied.

        Every member applies the same entries in the same order, so all of them come to the same.

        Raises:
            MembershipRejected: It does not fit; nothing changes.
        """
        if applied == ConfChange():  # raft leaves a joint configuration
            return attrs.evolve(self, version=index)
        return self.changed(Change.of(applied), index)

    def changed(self, change: Change, index: Index = 0) -> Membership:
        """The members after `change`. Raises: MembershipRejected, saying why."""
        if change.expected is not None and change.expected != self.version:
            raise MembershipRejected(Kind.OTHER_VERSION.text(f"{self.version}, not {change.expected}"))
        if self.sealed:
            raise MembershipRejected(SEALED)
        if change.merging is not None:
            return self._merging(change.merging, index)
        if self.frozen is not None:
            raise MembershipRejected(FROZEN)
        if change.seal:
            if self.halves or self.unions:  # some host still needs this log for another group
                raise MembershipRejected(NOT_DONE_WITH)
            return attrs.evolve(self, version=index, sealed=True)
        if change.split is not None:
            return self._split(change.split, index)
        if change.keys is not None:
            if self.key_range is not None:
                raise MembershipRejected("the group has its keys already: splits and merges change them")
            return attrs.evolve(self, version=index, key_range=change.keys)
        if change.settled:
            left = tuple(half for half in self.halves if half.group not in change.settled)
            return attrs.evolve(self, halves=left)
        if not change.steps:
            raise MembershipRejected("nothing to change")
        if len({step.id for step in change.steps}) < len(change.steps):
            raise MembershipRejected("a member is named twice")
        # No joint change is under way: nobody needs the vote, or the address, of who was removed before.
        spent = max(self.spent, change.spent)
        members = {
            id_: each for id_, each in self.members.items() if each.role is not Role.REMOVED or id_ > spent
        }
        # Removals first: an address that they free may be used in the same change.
        for step in sorted(change.steps, key=lambda step: step.verb is not Verb.REMOVE):
            members[step.id] = _stepped(members, step, spent)
        if not any(member.role is Role.VOTER for member in members.values()):
            raise MembershipRejected("it would leave the group without a voter")
        added = index if any(step.verb is Verb.ADD for step in change.steps) else self.added
        gone = {step.id for step in change.steps if step.verb is Verb.REMOVE}
        halves, unions = self.halves, self.unions
        if gone and halves:
            halves = tuple(half for each in halves if (half := each.without(gone)).founders)
        if gone and unions:
            unions = without(unions, gone)
        return Membership(members, index, self.key_range, added, halves, unions=unions, spent=spent)

    # --- who was removed -----------------------------------------------------------------------

    def has_removed(self, member: MemberId) -> bool:
        """Whether that member is none any more. A host that is behind may not know it yet."""
        return _is_over(member, self.members, self.spent)

    @property
    def forgettable(self) -> MemberId:
        """The highest id that was picked for a member and removed since, for `Change.spent`; 0: none was.

        What is picked is never more than `PICK_SPAN` above `spent`, which only rises. A higher id is somebody
        else's choice. Were it taken for a picked one, few or none would be left to pick.
        """
        reach = min(self.spent + PICK_SPAN, SPENT_MAX)
        return max((id_ for id_ in self.members if id_ <= reach and self.has_removed(id_)), default=0)

    # --- dividing ------------------------------------------------------------------------------

    def founding(self, split: Split) -> Membership:
        """What the new group begins with: the members of this moment, and the keys from `split.at` on."""
        members = {id_: each for id_, each in self.members.items() if each.role is not Role.REMOVED}
        keys = None if self.key_range is None else KeyRange(split.at or b"", self.key_range.end)
        # With `spent`: these ids were picked above it.
        return Membership(members, 0, keys, spent=self.spent)

    def _split(self, split: Split, index: Index) -> Membership:
        """What stays. Raises: MembershipRejected."""
        keys, at = self.key_range, split.at
        if len(self.halves) >= HALVES_MAX:
            raise MembershipRejected(
                f"{HALVES_MAX} groups that were split off are not on all their hosts yet"
            )
        if any(half.group == split.group for half in self.halves):
            raise MembershipRejected(f"group {split.group} was split off already")
        if keys is not None:
            if at is None:
                raise MembershipRejected("the group has a key range: specify the split key")
            if at == keys.start or at not in keys:
                raise MembershipRejected(f"{at!r} is not inside the group's key range")
            keys = KeyRange(keys.start, at)
        elif at is not None:
            raise MembershipRejected("the group has no key range")
        founders = tuple(sorted(self.founding(split).members))
        half = Half(index, split.group, split.generation, founders)
        return attrs.evolve(self, version=index, key_range=keys, halves=(*self.halves, half))

    # --- merging -------------------------------------------------------------------------------

    @property
    def present(self) -> tuple[MemberId, ...]:
        """The ids of those that were not removed."""
        return tuple(sorted(id_ for id_, each in self.members.items() if each.role is not Role.REMOVED))

    def has_taken(self, group: GroupId, generations: Collection[int]) -> bool:
        """Whether that group, of one of these generations, is in this one."""
        return any(each.group == group and each.generation in generations for each in self.unions)

    def _merging(self, step: Merging, index: Index) -> Membership:
        """Raises: MembershipRejected."""
        if isinstance(step, Thaw):
            if self.frozen is None:
                raise MembershipRejected("the group is not frozen")
            return attrs.evolve(self, version=index, frozen=None)
        if self.frozen is not None:
            raise MembershipRejected(FROZEN)
        if isinstance(step, Gone):
            unions = [each for each in self.unions if each.group != step.group]
            left = without([each for each in self.unions if each.group == step.group], {step.member})
            return attrs.evolve(self, unions=(*unions, *left))
        if isinstance(step, Unite):
            return self._unite(step, index)
        if self.halves or self.unions:
            # So nothing in its log is still to be done on any host but what machines apply.
            raise MembershipRejected(NOT_DONE_WITH)
        return attrs.evolve(self, version=index, frozen=attrs.evolve(step, index=index))

    def _unite(self, unite: Unite, index: Index) -> Membership:
        if len(self.unions) >= UNIONS_MAX:
            raise MembershipRejected(NOT_DONE_WITH)
        keys = joined(self.key_range, unite.keys)
        union = Union(index, unite.group, unite.generation, unite.index, self.present)
        # Each founder had its member, or the right group could not have been frozen everywhere.
        halves = tuple(half for half in self.halves if half.group != unite.group)
        unions = (*self.unions, union)
        return attrs.evolve(self, version=index, key_range=keys, halves=halves, unions=unions)

    def conf_state(self) -> ConfState:
        """The configuration these members make when no joint change is under way."""
        voters = sorted(m.id for m in self.members.values() if m.role is Role.VOTER)
        learners = sorted(m.id for m in self.members.values() if m.role in (Role.LEARNER, Role.STAGING))
        return ConfState(voters=tuple(voters), learners=tuple(learners))

    def encode(self) -> bytes:
        keys = None if self.key_range is None else attrs.astuple(self.key_range)
        halves = [attrs.astuple(half) for half in self.halves]
        if self.frozen is not None or self.unions or self.spent or self.sealed:
            frozen = None if self.frozen is None else attrs.astuple(self.frozen)
            unions = [attrs.astuple(union) for union in self.unions]
            fields = (self.version, self._rows(), keys, self.added, halves, frozen, unions)
            if self.sealed:
                return pack(*fields, self.spent, True, since=SEALS_SINCE)
            if self.spent:
                return pack(*fields, self.spent, since=FORGETS_SINCE)
            return pack(*fields, since=UNIONS_SINCE)
        if halves:
            return pack(self.version, self._rows(), keys, self.added, halves, since=SPLITS_SINCE)
        return pack(self.version, self._rows(), *([] if keys is None else [keys]))

    def _rows(self) -> list[tuple[MemberId, str, str]]:
        return [(m.id, m.address, m.role.value) for _, m in sorted(self.members.items())]

    def generation(self) -> int:
        """That of a group which begins with these members: hosts that were given other lists are not of one
        group, whatever its id. Random enough that no two lists share one (docs/invariants.md)."""
        listed = cbor2.dumps([self.version, self._rows()])  # the same in every version, unlike `encode`
        return int.from_bytes(hashlib.sha256(listed).digest()[:8], "big") % MEMBER_ID_MAX + 1

    @staticmethod
    @lru_cache(SHARED_MAX)
    def decode(data: bytes) -> Membership:
        """Groups with equal members share what this returns.

        Raises: ValueError when `data` is not what `encode` made; LaterVersion.
        """
        try:
            version, rows, *rest = unpack(data, "a group's list of members")
            members = [Member(int(i), str(address), Role(role)) for i, address, role in rows]
            keys, added, halves, frozen, unions, spent, sealed = filled(
                rest, None, version, (), None, (), 0, False
            )
            by_id = {member.id: member for member in members}
            return Membership(
                by_id,
                int(version),
                keys_of(keys),
                int(added),
                tuple(map(Half.decoded, halves)),
                None if frozen is None else freeze_of(frozen),
                tuple(map(Union.decoded, unions)),
                int(spent),
                bool(sealed),
            )
        except (TypeError, ValueError) as error:
            raise ValueError(f"not a membership: {error}") from None


def _is_over(member: MemberId, members: Mapping[MemberId, Member], spent: MemberId) -> bool:
    """Whether that member is none any more, or never came to be and never will."""
    known = members.get(member)
    return 0 < member <= spent if known is None else known.role is Role.REMOVED


def _stepped(members: Mapping[MemberId, Member], step: Step, spent: MemberId) -> Member:
    """What one step makes of its member. Raises: MembershipRejected."""
    present = members.get(step.id)
    if _is_over(step.id, members, spent):
        raise MembershipRejected(Kind.WAS_REMOVED.text(step.id))
    if step.verb is Verb.ADD:
        if present is not None:
            raise MembershipRejected(Kind.ALREADY_MEMBER.text(step.id))
        if not is_member_id(step.id):
            raise MembershipRejected(f"member id {step.id} is not an integer in [1, 2**63)")
        if step.role is Role.REMOVED:
            raise MembershipRejected(f"a member cannot be added as {step.role.value}")
        _check_free(members, step)
        return Member(step.id, step.address, step.role)
    if present is None:
        raise MembershipRejected(f"there is no member {step.id}")
    if step.verb is Verb.UPDATE:
        _check_free(members, step)
        return attrs.evolve(present, address=step.address)
    if step.verb is Verb.PROMOTE and present.role is Role.VOTER:
        raise MembershipRejected(f"member {step.id} is a voter already")
    if step.verb is Verb.DEMOTE and present.role is Role.LEARNER:
        raise MembershipRejected(f"member {step.id} is not a voter")
    return attrs.evolve(present, role=_ROLES[step.verb])


_ROLES = {Verb.REMOVE: Role.REMOVED, Verb.PROMOTE: Role.VOTER, Verb.DEMOTE: Role.LEARNER}


def _check_free(members: Mapping[MemberId, Member], step: Step) -> None:
    for other in members.values():
        if other.address == step.address and other.id != step.id and other.role is not Role.REMOVED:
            raise MembershipRejected(f"member {other.id} is at {step.address}: remove it if its data is lost")


def predefined(members: Iterable[Member]) -> Membership:
    """Check and normalize the member list of a new group; its order does not matter.

    Raises:
        ConfigError: No voter, an id or address twice, an id out of range, or a bad address.
    """
    found: dict[MemberId, Member] = {}
    addresses: dict[str, MemberId] = {}
    if not isinstance(members, Iterable):
        raise ConfigError("members", f"{members!r} is not a list of Members")
    for member in members:
        if not isinstance(member, Member):
            raise ConfigError("members", f"{member!r} is not a Member")
        if not is_member_id(member.id):
            raise ConfigError("members", f"member id {member.id!r} is not an integer in [1, 2**63)")
        if member.id in found:
            raise ConfigError("members", f"member id {member.id} is listed twice")
        address = dialable(member.address, "members")
        if address in addresses:
            raise ConfigError("members", f"{address} is listed twice: {addresses[address]} and {member.id}")
        if not isinstance(member.role, Role):
            raise ConfigError("members", f"member {member.id}: {member.role!r} is not a Role")
        if member.role is Role.REMOVED:
            raise ConfigError("members", f"member {member.id} cannot start as removed")
        found[member.id] = attrs.evolve(member, address=address)
        addresses[address] = member.id
    if not any(member.role is Role.VOTER for member in found.values()):
        raise ConfigError("members", "a group needs at least one voter")
    return Membership(found)


def random_id() -> int:
    """For groups and generations: no two hosts, and no two calls, make the same."""
    return random.SystemRandom().randrange(1, RANDOM_ID_MAX + 1)


def pick_id(spent: MemberId = 0) -> MemberId:
    """An id for a new member. `spent`: that of the group's `Membership`.

    It has to be random. Whoever joins again after its data was lost, or deleted, has forgotten what it
    promised. It must never get the id that it had, whatever else is the same: host, target, members.
    """
    return spent + 1 + random.SystemRandom().randrange(PICK_SPAN)


def check_group_id(group_id: GroupId) -> GroupId:
    """Raises: ConfigError."""
    if not is_member_id(group_id):
        raise ConfigError("group_id", f"{group_id!r} is not an integer in [1, 2**63)")
    return group_id


def is_member_id(value: object) -> bool:
    return isinstance(value, int) and not isinstance(value, bool) and 0 < value <= MEMBER_ID_MAX
