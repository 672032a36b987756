"""A host's side of `Cluster.scan`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from multiraft.cluster.routing.router import Router
from multiraft.database_errors import unless_aborted
from multiraft.errors import NoSuchRange


async def ask_range(router: Router, key: bytes, request: Any) -> Sequence[Any]:
    """The end of the key's range, its answer, its start and its id. A host of 0.7 omits the last two.

    Without a range, only where the next one starts.
    """
    try:
        end, answer, *rest = await router.at_key(key, "query", [key, request, False, True, True], again=True)
    except NoSuchRange:
        if (gap := router.table.allocation.gap_at(key)) is None:
            raise
        return [gap.end]
    return [end, unless_aborted(answer), *rest]


async def probable_end(router: Router, key: bytes) -> bytes | None:
    row = router.find(key)
    return row.key_range.end if row is not None and key in row.key_range else None
