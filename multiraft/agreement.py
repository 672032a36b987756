"""What hosts tell each other of their settings, and what holds between two that differ. Pure.

Each host counts in ticks of its own, and tells others in microseconds. Where two hosts differ, the safe side
is taken. Every rule for that is here. docs/liveness.md ("Hosts that are set
differently") has the argument.
"""

from __future__ import annotations

import attrs

from multiraft.config import HostConfig
from multiraft.types import ReadMode

__all__ = ["HostSettings"]


@attrs.frozen
class HostSettings:
    """What a host is set to, as far as it concerns others. It does not change while the host runs."""

    tick_us: int = 100_000
    election_ticks: int = 10
    heartbeat_ticks: int = 1
    check_quorum: bool = True
    leases: bool = False
    """`read_mode` is LEASE."""
    max_proposal_bytes: int = 1 << 20

    @classmethod
    def of(cls, config: HostConfig) -> HostSettings:
        most = (1 << 63) - 1  # that a hello can carry
        return cls(
            min(round(config.tick_interval_s * 1_000_000), most),
            min(config.election_ticks, most),
            min(config.heartbeat_ticks, most - 1),
            config.check_quorum,
            config.read_mode is ReadMode.LEASE,
            min(config.max_proposal_bytes, most),
        )

    # --- the promise that leases count on (thesis §6.4.1) -----------------------------------------

    @property
    def promise_us(self) -> int:
        """For so long after it heard its leader no member here helps to elect another, restarts or not.

        0: nothing is promised. An election timeout counted in boundaries of ticks may be one tick short.
        """
        return (self.election_ticks - 1) * self.tick_us if self.leases else 0

    def lease_ticks(self, other: HostSettings) -> int:
        """For how many of our ticks a leader here may count on a member there, from asking it on.

        0: not at all. One tick of the other's is left for clocks that drift, and one of ours as the asking
        may have been at any time within a tick.
        """
        if not (self.leases and other.leases):
            return 0
        theirs = (other.promise_us - other.tick_us) // self.tick_us - 1
        return max(0, min(self.election_ticks - 3, theirs))

    def quiet_ticks(self, promised_us: int) -> int:
        """For how many ticks after a start members here vote for nobody.

        `promised_us`: the longest promise that a run before may have given. The longer one of that and
        ours counts: a leader reckons with what we say now, also for what it asked before the start.
        """
        promised_us = max(promised_us, self.promise_us)
        return -(-promised_us // self.tick_us) + 1 if promised_us else 0

    # --- silence ------------------------------------------------------------------------------------

    def patience_ticks(self, other: HostSettings) -> int:
        """For how many of our ticks a host with the settings `other` may be silent.

        The longer one of both election timeouts, which is longer than either heartbeat interval. Our own
        alone may be shorter than the other's interval: we would give it up again and again.
        """
        return max(self.election_ticks, -(-other.election_ticks * other.tick_us // self.tick_us))

    def may_delay_acks(self, other: HostSettings) -> bool:
        """Whether an ack to a host with the settings `other` may wait for our next heartbeat interval.

        Two acks can then be both hosts' intervals apart, and it may count a tick more. Its session must
        outlast that.
        """
        gap_us = self.heartbeat_ticks * self.tick_us + (other.heartbeat_ticks + 1) * other.tick_us
        return gap_us < max(self.election_ticks * self.tick_us, other.election_ticks * other.tick_us)
