"""Ticks counted from the clock, so that a late pass is a late tick and never a lost one."""

from __future__ import annotations


def owed_ticks_max(election_ticks: int, *, leases: bool) -> int:
    """How many missed ticks are counted. Earlier ones never are.

    With leases all of them count until every timeout is over, as a lease is measured in the ticks of its
    leader. (More than that would keep a host with thousands of groups busy for minutes.) Nothing else
    needs them: a timeout may always be longer. And ticks that are made up for are shorter than they say: a
    whole election timeout of them passes before an answer can come to the beats in between. So every
    leader of a host that was held up for a second would step down, and every session end, just when
    the others have as much to do.
    """
    return 4 * election_ticks if leases else max(1, election_ticks // 2)


class Ticker:
    """Says when a tick is due.

    A host that was paused owes many ticks at once. It hands them out one by one, and the
    scheduler lets arrived messages in between any two: a host that slept must not blame its
    leader for a silence that was its own. But no more than `owed_ticks_max`.
    """

    __slots__ = ("_interval", "_owed_max_s", "counting", "leases", "next_at", "owed")

    def __init__(self, now: float, interval_s: float, election_ticks: int, *, leases: bool) -> None:
        self._interval = interval_s
        self._owed_max_s = owed_ticks_max(election_ticks, leases=leases) * interval_s
        self.next_at = now + interval_s
        """When the next tick is due, in seconds of the clock."""
        self.counting = False
        """A tick is being counted; not all groups were told yet."""
        self.owed = False
        """This pass could not count all ticks that were due, so raft may believe in a lease that is over."""
        self.leases = leases
        """Whether there are leases, so that reads wait until no tick is owed. Reads that ask a quorum do not
        wait: a host with too much to do may owe ticks for as long as that lasts."""

    def take(self, now: float) -> bool:
        """Whether a tick is due; if so it counts as done."""
        if now < self.next_at:
            return False
        self.next_at = max(self.next_at, now - self._owed_max_s) + self._interval
        return True
