"""What each group did lately, for those who look now and then. Groups that do nothing cost nothing."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Final
from weakref import WeakSet

from multiraft.types import GroupId

if TYPE_CHECKING:
    from multiraft.engine.groups.group import Group

SLOW_ENTRY_S: Final = 0.0001
"""An `apply` that takes longer per entry counts in `Tally.slow_apply_s`."""
APPLY_STEP_S: Final = 0.01
"""A group's time in `apply` reaches `Tally.apply_s` in steps of at least this. So that has about 100 new
groups in a second for each thread, however many are written to."""


class Tally:
    """Counts what all groups of a host do.

    Attributes:
        writes: Proposals of programs that were applied here, by group, since somebody looked.
        reads: Those that this host asked for, likewise.
        slow_apply_s: The time of slow calls of `apply`, by group, since its last snapshot (take.py).
        recent_apply_s: The same, since the last look for slowness (slowness.py).
        apply_s: How long it would take to replay what was applied, by group, since the last look for absent
            hosts (lacking.py).
        quickest_s: The shortest call of `apply` and the least time per entry, of groups that had a call
            longer than `SLOW_ENTRY_S` (apply_job.py).
    """

    __slots__ = (
        "_readers",
        "apply_s",
        "quickest_s",
        "reads",
        "recent_apply_s",
        "slow_apply_s",
        "writes",
        "written",
    )

    def __init__(self) -> None:
        self.writes: defaultdict[GroupId, int] = defaultdict(int)
        self.reads: defaultdict[GroupId, int] = defaultdict(int)
        self.slow_apply_s: defaultdict[GroupId, float] = defaultdict(float)
        self.recent_apply_s: defaultdict[GroupId, float] = defaultdict(float)
        self.apply_s: defaultdict[GroupId, float] = defaultdict(float)
        self.quickest_s: dict[GroupId, tuple[float, float]] = {}
        self.written: list[Group] = []
        """Groups with writes that only their `untallied` counts so far."""
        self._readers: WeakSet[TallyReader] = WeakSet()

    def reader(self) -> TallyReader:
        """One more who looks, from now on."""
        self.hand_out()
        reader = TallyReader(self)
        self._readers.add(reader)
        return reader

    def hand_out(self) -> None:
        """Tell all readers what is new."""
        self._gather()
        for reader in self._readers:
            reader.take(self)
        self.writes.clear()
        self.reads.clear()

    def forget(self, group: GroupId) -> None:
        """The group is over, so that those that are gone don't add up where nobody looks."""
        self._gather()
        self.writes.pop(group, None)
        self.reads.pop(group, None)
        self.slow_apply_s.pop(group, None)
        self.apply_s.pop(group, None)
        self.quickest_s.pop(group, None)

    def _gather(self) -> None:
        for group in self.written:
            self.writes[group.id] += group.untallied
            group.untallied = 0
        self.written.clear()


class TallyReader:
    """One who looks, for as long as it is kept. Made by `Host.tally`."""

    __slots__ = ("__weakref__", "_done", "_tally")

    def __init__(self, tally: Tally) -> None:
        self._tally = tally
        self._done: dict[GroupId, tuple[int, int]] = {}

    def look(self) -> dict[GroupId, tuple[int, int]]:
        """Writes and reads since the last look, of each group that had any."""
        self._tally.hand_out()
        done, self._done = self._done, {}
        return done

    def take(self, tally: Tally) -> None:
        """What is new is counted here as well."""
        done = self._done
        for group in tally.writes.keys() | tally.reads.keys():
            writes, reads = done.get(group, (0, 0))
            done[group] = writes + tally.writes.get(group, 0), reads + tally.reads.get(group, 0)
