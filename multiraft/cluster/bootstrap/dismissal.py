"""A host that was removed from its cluster serves nothing, and does not start again."""

from __future__ import annotations

from typing import Final

import trio

from multiraft.cluster.machine.machines import DIRECTORY
from multiraft.engine.host.host import Host
from multiraft.errors import ConfigError
from multiraft.logs import get_logger

REMOVAL_S: Final = 1.0

log = get_logger("multiraft.cluster")


class Dismissed(ConfigError):
    """The data folder is of a host that was removed. No further start would change that."""


def check_kept(host: Host) -> None:
    """Raises: Dismissed when the host was removed from its cluster, as far as it knows."""
    if (removal := _removal(host)) is not None:
        raise Dismissed("data_dir", removal)


def _removal(host: Host) -> str | None:
    directory = host.groups.get(DIRECTORY)
    if directory is None or directory.removed is None:
        return None
    return _removed(host)


def _removed(host: Host) -> str:
    return f"{host.config.data_dir} belongs to a host that was removed: join with an empty data directory"


async def tell_of_removal(host: Host) -> None:
    """A host may hear of its removal only now: it ran meanwhile, or was stopped before word of that came."""
    while _removal(host) is None:  # noqa: ASYNC110 - it comes with the log, or from other hosts
        await trio.sleep(REMOVAL_S)
    dismiss(host)  # its table stays as it was, so it would send clients astray


def dismiss(host: Host) -> None:
    """It serves nothing from now on, and says why."""
    reason = _removed(host)
    host.upper.dismiss(reason)
    log.error(reason)
