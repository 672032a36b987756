"""Finds the unreported parts of ranges that were dropped without a seal.

To the directory group such a part looks like a split of the range that has the keys now. Only its host can
tell the two apart: it still has a replica of the dropped range, the *witness*, and makes no other replica in
the freed keys until that is deleted. So an unlisted replica that starts in those keys predates the drop.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from multiraft.cluster.machine.standing import key_range
from multiraft.cluster.model.table import Table
from multiraft.engine.groups.group import Group
from multiraft.types import GroupId, KeyRange


def witnesses(table: Table, groups: Mapping[GroupId, Group]) -> Iterator[tuple[Group, KeyRange]]:
    """This host's replicas of such ranges, each with the keys that were freed.

    A reported part is no witness: "united" may name any dropped range for it, also one with other keys.
    """
    unsealed = table.allocation.unsealed
    for id_ in groups.keys() & unsealed.keys():
        if (freed := unsealed[id_]) is not None:
            yield groups[id_], freed


def is_stray(table: Table, groups: Mapping[GroupId, Group], group: Group) -> bool:
    keys = None if group.id in table.groups else key_range(group)
    return keys is not None and any(
        keys.start in freed and witness.member_id == group.member_id  # a split keeps the members' ids
        for witness, freed in witnesses(table, groups)
    )
