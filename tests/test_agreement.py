"""What holds between two hosts that are set differently."""

from __future__ import annotations

from fractions import Fraction

import pytest
from hypothesis import given
from hypothesis import strategies as st

from multiraft.agreement import HostSettings
from multiraft.config import HostConfig
from multiraft.types import ReadMode

ticks = st.integers(1_000, 5_000_000)
timeouts = st.integers(2, 100)


def leasing(tick_us: int, election_ticks: int) -> HostSettings:
    return HostSettings(tick_us, election_ticks, leases=True)


def test_a_host_tells_what_it_is_set_to() -> None:
    config = HostConfig(
        data_dir="x",
        listen="h:1",
        tick_interval_s=0.05,
        election_ticks=20,
        heartbeat_ticks=3,
        read_mode=ReadMode.LEASE,
        max_proposal_bytes=77,
    )
    assert HostSettings.of(config) == HostSettings(50_000, 20, 3, True, True, 77)


@pytest.mark.parametrize("election_ticks", [4, 10, 50])
def test_hosts_that_are_set_alike_lose_three_ticks(election_ticks: int) -> None:
    """Two to counting boundaries, and one for clocks that drift."""
    settings = leasing(100_000, election_ticks)
    assert settings.lease_ticks(settings) == election_ticks - 3
    assert settings.quiet_ticks(settings.promise_us) == settings.quiet_ticks(0) == election_ticks
    assert settings.patience_ticks(settings) == election_ticks


def test_without_leases_on_both_sides_nothing_is_counted_on() -> None:
    with_leases, without = leasing(100_000, 10), HostSettings()
    assert with_leases.lease_ticks(without) == without.lease_ticks(with_leases) == 0
    assert without.promise_us == without.quiet_ticks(0) == 0
    assert without.quiet_ticks(with_leases.promise_us) == 10, "it may have had them before its restart"


@given(ticks, timeouts, ticks, timeouts)
def test_no_lease_outlives_what_it_counts_on(mine: int, my_ticks: int, theirs: int, their_ticks: int) -> None:
    """Whatever either calls a tick. A leader that counts n ticks may have asked n + 1 of them ago; a member
    that refuses votes for n ticks may do so for n - 1 whole ones. Clocks may differ by one part in
    `election_ticks`."""
    leader, member = leasing(mine, my_ticks), leasing(theirs, their_ticks)
    counted = leader.lease_ticks(member)
    assert counted <= max(0, my_ticks - 3)
    if counted:
        drift = Fraction(their_ticks - 1, their_ticks - 2)
        assert (counted + 1) * mine * drift <= (their_ticks - 1) * theirs


@given(ticks, timeouts, ticks, timeouts)
def test_a_promise_outlives_a_restart_with_other_timers(
    old: int, old_ticks: int, new: int, new_ticks: int
) -> None:
    before = leasing(old, old_ticks)
    for after in (leasing(new, new_ticks), HostSettings(new, new_ticks)):
        quiet = after.quiet_ticks(before.promise_us)
        assert (quiet - 1) * new >= max(before.promise_us, after.promise_us)


@given(ticks, timeouts, st.data(), ticks, timeouts)
def test_nobody_is_given_up_who_beats_as_it_is_set(
    mine: int, my_ticks: int, data: st.DataObject, theirs: int, their_ticks: int
) -> None:
    beat = data.draw(st.integers(1, their_ticks - 1))
    me, other = HostSettings(mine, my_ticks), HostSettings(theirs, their_ticks, beat)
    assert me.patience_ticks(other) * mine > beat * theirs
    assert me.patience_ticks(other) >= my_ticks


def test_huge_settings_still_fit_a_hello():
    config = HostConfig(data_dir="unused", listen="127.0.0.1:0", election_ticks=10**30)
    assert HostSettings.of(config).election_ticks == 2**63 - 1
