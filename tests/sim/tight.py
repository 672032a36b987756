"""Seeds in which hosts admit about two requests at a time, so that faults meet requests that wait."""

from contextlib import nullcontext
from unittest.mock import patch

from multiraft.engine.groups import admission

TIGHT_SEEDS = range(500, 1 << 62, 5)


def tight_admission(seed):
    """On virtual time no timer is late, so no host would be busy, and limits would rise at once."""
    if seed not in TIGHT_SEEDS:
        return nullcontext()
    return patch.multiple(admission, LIMIT_FIRST=1, LIMIT_MIN=1, HEADROOM=0, LATE_S=0)
