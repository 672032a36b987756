"""Takes a put from a host of 0.7 that has no replica, if its value is just below `max_proposal_bytes`.

That release sends it as an entry of format 1, whose header is shorter. This one uses the coordinator.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from multiraft.cluster.routing.wire import is_elsewhere
from multiraft.engine.groups.group import Group
from multiraft.errors import GroupMerged, MultiraftError, OutcomeUnknown, ProposalTooLarge, StorageFull
from multiraft.ranges.model.legacy import Moved, dumps
from multiraft.ranges.requests.replica import reachable

KV_WRITE: Final = "kv-write"
DONE, FAILED, MAYBE, TOO_LARGE, FULL = range(5)


async def serve_kv_write(group: Group, commands: Sequence[bytes]) -> bytes:
    (command,) = commands  # nothing else fits beside it
    return dumps([await _outcome(group, command)])


async def _outcome(group: Group, command: bytes) -> tuple[int, object]:
    try:
        return DONE, await reachable(group).propose(command)
    except OutcomeUnknown as error:
        return MAYBE, str(error)
    except ProposalTooLarge as error:
        return TOO_LARGE, [error.size, error.limit]
    except GroupMerged:
        return DONE, Moved(command, group.id)
    except MultiraftError as error:
        if error.proposal is not None:
            return DONE, Moved(command, None)
        if is_elsewhere(error):
            raise  # it was not applied, so the router may try another host
        return FULL if isinstance(error, StorageFull) else FAILED, str(error)
