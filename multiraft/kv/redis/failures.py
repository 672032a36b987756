"""What Redis' clients are told when something could not be done, or may have been.

Clients act on the first word. After LOADING and TRYAGAIN many try again by themselves, so these say that
nothing was applied, and UNKNOWN, which no client knows, that it may have been.
"""

from __future__ import annotations

from multiraft.errors import MultiraftError, ProposalDropped, StorageFull
from multiraft.kv.http.answers import failure_of

NOT_HERE = {"host_closed", "group_not_here", "not_a_member", "restoring"}


def may_be_applied(trouble: Exception) -> bool:
    """Whether a write that failed with `trouble` may have taken effect."""
    return not isinstance(trouble, MultiraftError) or failure_of(trouble).applied != "no"


def failure_text(trouble: Exception, *, write: bool) -> str:
    """The reply for what raised `trouble`; a `write` may have been applied, unless that is excluded."""
    if not isinstance(trouble, MultiraftError):
        return f"UNKNOWN {trouble}: it may be applied" if write else f"TRYAGAIN {trouble}"
    failure = failure_of(trouble)
    if failure.applied != "no":
        return f"UNKNOWN it may be applied: {failure.reason}" if write else f"TRYAGAIN {failure.reason}"
    if failure.error == "too_large":
        return f"ERR {failure.reason}"
    if failure.error in NOT_HERE:
        return f"LOADING {failure.reason}"
    if isinstance(trouble, StorageFull) or (
        isinstance(trouble, ProposalDropped) and any(each in str(trouble) for each in ("too many", "is full"))
    ):
        return f"OOM {failure.reason}"
    return f"TRYAGAIN {failure.reason}"
