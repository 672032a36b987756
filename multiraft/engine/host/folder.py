"""Whether the parts of a data folder belong together: log, identity, snapshots.

A part may be missing or old: half of the folder was copied, a volume is not mounted, or a part came back from
a backup. Each part says something of the others. What does not fit is refused or logged:

- a log that ends before the place that `host.json` or `log-end` has noted: refused (`storage/reached.py`);
- a log with others' members, and no `host.json`: refused (`identity.py`);
- `host.json` without a log: refused (`identity.py`);
- snapshots of a group that neither the log nor `departed.json` knows: that group is not made anew, which
  would delete them (`Leftovers`);
- a log that begins at a snapshot which is missing, or that ends before one that was taken here or before
  what the state machine has: that group is stopped (`snapshots/standing.py`).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from multiraft.engine.groups.meta import GroupMeta
from multiraft.errors import GroupFailed
from multiraft.interfaces import GroupLog, SnapshotStore
from multiraft.logs import get_logger
from multiraft.types import GroupId

log = get_logger("multiraft")


def report_new(data_dir: str) -> None:
    """Warn that there was no log: a volume that is not mounted looks just like a first start."""
    said = "the data directory is new: if this host had data before, check the path and the mount"
    log.warning(said, data_dir=data_dir)


def knows_others(groups: Mapping[GroupId, GroupLog]) -> bool:
    """Whether a member on another host was ever heard, in any of the groups."""
    return any(each.meta and GroupMeta.decode(each.meta).hosts for each in groups.values())


class Leftovers:
    """Snapshots that are older than the log: perhaps all that is left of their groups."""

    def __init__(self, snapshots: SnapshotStore, groups: Iterable[GroupId]) -> None:
        """`groups`: groups that have a folder of snapshots here, and nothing else."""
        self._snapshots = snapshots
        self._groups = set(groups)

    def concern(self, wanted: Iterable[GroupId]) -> bool:
        """Whether `check` has anything to look at."""
        return not self._groups.isdisjoint(wanted)

    def check(self, wanted: Iterable[GroupId]) -> None:
        """Look whether the files are still there. Blocks.

        Raises: GroupFailed, naming the newest of them.
        """
        for group in self._groups.intersection(wanted):
            files = self._snapshots.files(group)
            if files:
                raise GroupFailed(
                    f"group {group} is not in the log of this host, but {files[0].path} is a snapshot of "
                    "it: the log was lost. Restore the group from that file, or move it away to start empty"
                )
            self._groups.discard(group)
