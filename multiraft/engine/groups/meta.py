"""What a host remembers of a group beside its log: which member it has, and of which history."""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping
from functools import cached_property, lru_cache

import attrs

from multiraft.engine.groups.formats import SHARED_MAX, filled, pack, unpack
from multiraft.engine.groups.members import FORGETS_SINCE
from multiraft.errors import MemberForgotten
from multiraft.types import GroupId, Index, Member, MemberId, Role

FORMER_MAX = 64
"""Earlier generations of a group that its hosts remember."""

SPARED_SINCE = 6
"""The format that has `GroupMeta.spared`."""
SUSPECTS_SINCE = 7
RESTORED_SINCE = 8


class Origin(enum.IntEnum):
    """How a member came to this host. The numbers are in logs."""

    LISTED = 0
    """In a list of members, which may be given again."""
    JOINED = 1
    """By joining, under an id picked for that. Nothing brings it back once it is deleted."""
    SPLIT = 2
    """With a group that was split off, or made by `create_range`, which a restart may do once more."""


@attrs.frozen
class GroupMeta:
    """What a host remembers of a group beside its log."""

    member_id: MemberId
    generation: int = 0
    limits: Mapping[str, int] = attrs.field(factory=dict)
    """Per-group limits that differ from the host's, by the names of `HostConfig`."""
    removed: bool = False
    """The member was removed from its group."""
    former: Mapping[int, Index] = attrs.field(factory=dict)
    """Earlier generations, oldest first, and the last entry that counts of each."""
    hosts: Mapping[MemberId, int] = attrs.field(factory=dict)
    """The host ids of other members, since the first word from each; see bindings.py."""
    forgotten: str = ""
    """How it is known that this member forgot what it promised, in an earlier data folder, or that its
    state is partly deleted (host/deletion.py). It never runs."""
    origin: Origin = Origin.LISTED
    spared: Index = 0
    """Where a freeze is in the log of which this host knows that no union follows; see witnesses.py."""
    suspects: tuple[Member, ...] = ()
    """The replicas that a consistency check found to differ."""
    replacing: bool = False
    """They are exported. Once they are removed, a cluster rebuilds them."""
    restored: tuple[Index, Index] | None = None
    """A durable machine whose `applied_index` is the first of these has all entries up to the second,
    although the log cannot show that (snapshots/spare.py). So has an empty machine, up to where the log of
    a created range begins."""

    def counts(self, generation: int, index: Index) -> bool:
        """Whether a snapshot of `generation` at `index` is of this group's history."""
        return generation == self.generation or index <= self.former.get(generation, -1)

    @property
    def forced_at(self) -> Index:
        """Where the present generation began by `force_new_group`; 0: it did not."""
        return max(self.former.values(), default=-1) + 1

    def forced(self, member_id: MemberId, generation: int, last: Index) -> GroupMeta:
        """As a new generation begins behind entry `last`. Whoever was a member is a stranger now."""
        former = dict([*self.former.items(), (self.generation, last)][-FORMER_MAX:])
        return GroupMeta(member_id, generation, self.limits, former=former, restored=self.restored)

    @cached_property
    def encoded(self) -> bytes:
        """Thousands of groups may share one meta."""
        return self.encode()

    def encode(self) -> bytes:
        former = list(self.former.items())
        rest: tuple[object, ...] = former, dict(self.hosts), self.forgotten
        since = 1
        if self.suspects or self.restored:
            mismatch = encode_members(self.suspects), self.replacing
            rest, since = (*rest, int(self.origin), self.spared, *mismatch), SUSPECTS_SINCE
            if self.restored:
                rest, since = (*rest, self.restored), RESTORED_SINCE
        elif self.spared:
            rest, since = (*rest, int(self.origin), self.spared), SPARED_SINCE
        elif self.origin:
            rest, since = (*rest, int(self.origin)), FORGETS_SINCE
        return pack(self.member_id, self.generation, dict(self.limits), self.removed, *rest, since=since)

    @staticmethod
    @lru_cache(SHARED_MAX)
    def decode(data: bytes) -> GroupMeta:
        """Groups with equal metas share what this returns.

        Raises: ValueError when `data` is not what `encode` made; LaterVersion.
        """
        try:
            fields = unpack(data, "a group's metadata")
            member_id, generation, limits, removed, former, hosts, forgotten, *more = fields
            origin, spared, suspects, replacing, restored = filled(more, 0, 0, (), False, None)
            applied, reached = restored or (0, 0)
            return GroupMeta(
                int(member_id),
                int(generation),
                {str(name): int(value) for name, value in limits.items()},
                bool(removed),
                {int(each): int(last) for each, last in former},
                {int(member): int(host) for member, host in hosts.items()},
                str(forgotten),
                Origin(origin),
                int(spared),
                decode_members(suspects),
                bool(replacing),
                None if restored is None else (int(applied), int(reached)),
            )
        except (AttributeError, TypeError, ValueError) as error:
            raise ValueError(f"not a group's metadata: {error}") from None


@lru_cache(SHARED_MAX)
def with_hosts(encoded: bytes, *hosts: tuple[MemberId, int]) -> GroupMeta:
    """A meta with other `hosts`: one for all groups that know the same."""
    return GroupMeta.decode(attrs.evolve(GroupMeta.decode(encoded), hosts=dict(hosts)).encode())


def encode_members(members: Iterable[Member]) -> list[tuple[int, str, str]]:
    return [(each.id, each.address, each.role.value) for each in members]


def decode_members(rows: Iterable[tuple[int, str, str]]) -> tuple[Member, ...]:
    return tuple(Member(int(id_), str(address), Role(role)) for id_, address, role in rows)


def forgotten(group: GroupId, member: MemberId, proof: str) -> MemberForgotten:
    """Why a group is stopped here whose member is not what it was."""
    return MemberForgotten(
        f"member {member} of group {group} has lost its Raft state ({proof}): its data directory was wiped "
        "or is an old copy. Mount the original directory. If it is lost and other hosts run the group, "
        "remove the member from the group, remove the group from this host, and join again"
    )
