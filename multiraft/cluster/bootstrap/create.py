"""The first host of a program's cluster makes its groups, and the directory."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Final

import structlog

from multiraft.cluster.bootstrap.restore import restore_groups
from multiraft.cluster.config import ClusterConfig
from multiraft.cluster.machines import DIRECTORY
from multiraft.host.host import Host
from multiraft.types import GroupId, KeyRange, Member

FIRST_GROUP: Final[GroupId] = 1

log = structlog.get_logger("multiraft.cluster")


async def begin(host: Host, config: ClusterConfig) -> None:
    """A new cluster of this host alone. The directory comes last: with it, all is there."""
    if config.restore is None:
        groups = await _divide(host, config.boundaries)
    else:
        groups = await restore_groups(host, config.restore)
    await host.create_group(DIRECTORY)
    log.warning("made a new cluster", data_dir=host.config.data_dir, groups=groups, restored=config.restore)


async def _divide(host: Host, boundaries: Sequence[bytes]) -> int:
    """Make the groups; how many there are."""
    starts, ends = [b"", *boundaries], [*boundaries, None]
    ranges = {
        FIRST_GROUP + place: KeyRange(*each) for place, each in enumerate(zip(starts, ends, strict=True))
    }
    source = random.SystemRandom()
    # As low as the ids that joining hosts pick: so the group forgets this one, too, once it is removed.
    members = [Member(source.getrandbits(40) + 1, host.address)]
    await host.create_groups(
        {group: members for group in ranges if group not in host.groups},
        generation=source.getrandbits(62) + 1,
        key_ranges=ranges,
    )
    return len(ranges)
