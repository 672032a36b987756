"""Proposals for several keys of a local range in one task. A task for each would cost more than they do."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import batched
from typing import Final

from multiraft.cluster.routing.direct import DirectProposal, Resume, replica_for
from multiraft.cluster.routing.router import Router
from multiraft.database_errors import Abort
from multiraft.engine.groups.later import Later
from multiraft.errors import OutcomeUnknown
from multiraft.types import GroupId

KEYS_MAX: Final = 64
"""Of one batch. It is admitted as a whole, so it can exceed the host's limit by this much."""


def batches(router: Router, keys: Iterable[bytes]) -> Iterator[tuple[bytes, ...]]:
    """Divide keys by range. One that no local replica serves is a batch of its own."""
    by_group: dict[GroupId, list[bytes]] = {}
    for key in keys:
        if (group := replica_for(router, key, may_write=True, stale=False)) is None:
            yield (key,)
        else:
            by_group.setdefault(group.id, []).append(key)
    for own in by_group.values():
        yield from batched(own, KEYS_MAX, strict=False)


async def propose_together(router: Router, proposals: Mapping[bytes, bytes]) -> dict[bytes, object]:
    """Propose the data of each key, and return the results by key. Raises the first error.

    Nothing was done for a key that has no result. The caller has to propose it through the router.
    """
    batch, calls = _Batch(), list[DirectProposal]()
    for key, data in proposals.items():
        if (group := replica_for(router, key, may_write=True, stale=False)) is not None:
            calls.append(DirectProposal(group, key, _Part(batch, key), data))
    if not calls:
        return {}
    batch.running = len(calls)
    try:
        for call in calls:
            call.start()
        await batch.ended
    finally:
        for call in calls:
            call.cancel()  # it does nothing to one that has ended
    return batch.results


class _Batch:
    """Collects the outcomes that come as callbacks, for the one task that waits for all of them."""

    def __init__(self) -> None:
        self.results: dict[bytes, object] = {}
        self.running = 0
        """The calls that have not ended, or have failed. So it reaches 0 only if `ended` has no error."""
        self.ended = Later()


class _Part:
    """The `Caller` of one proposal of a batch."""

    __slots__ = ("_batch", "_key")

    def __init__(self, batch: _Batch, key: bytes) -> None:
        self._batch, self._key = batch, key

    def resolve(self, value: object) -> None:
        self._batch.results[self._key] = value
        self._end()

    def fail(self, error: Exception) -> None:
        if isinstance(error, Abort):  # it undoes only its own proposal
            self.resolve(error.as_result())
        elif not self._batch.ended.is_known:
            self._batch.ended.fail(error)

    def reroute(self, resume: Resume | None, doubt: OutcomeUnknown | None) -> None:
        assert resume is None
        assert doubt is None
        self._end()

    def _end(self) -> None:
        self._batch.running -= 1
        if not self._batch.running:
            self._batch.ended.resolve(None)
