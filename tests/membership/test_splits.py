"""What a leader looks at before its group divides."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

import pytest

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.halves import NOT_AT_WORK, NOT_EVERYWHERE, Split
from multiraft.engine.groups.members import Change
from multiraft.engine.membership import splits
from multiraft.engine.membership.splits import Splits
from multiraft.engine.raft.progress import SNAPSHOT
from multiraft.errors import MembershipRejected
from multiraft.interfaces import StateMachine
from multiraft.protocols import PROTOCOL_NEWEST
from multiraft.types import Entry, KeyRange
from tests.host.machines import Journal
from tests.scheduler.bench_host import BenchHost
from tests.sim.mutants import replaced


class Dividing(Journal):
    def check_split(self, request: bytes) -> None:
        """Any."""

    def split(self, entry: Entry, right: StateMachine | None) -> None:
        """It keeps everything."""


def led() -> tuple[BenchHost, Group]:
    host = BenchHost(machines=lambda _: Dividing())
    group = host.create(7, hosts=3)
    host.elect(group)
    host.acknowledge(group, 2, 3)
    return host, group


def refusal(host: BenchHost, group: Group, new: int) -> str | None:
    """Why the group does not divide; None: it has, by the word of member 2."""
    last = group.raft.last_index
    answer = host.change(group, Change(split=Split(new, 1000 + new, b"half")))
    if answer.error is not None:
        assert isinstance(answer.error, MembershipRejected)
        assert group.raft.last_index == last, "it never was in the log"
        return answer.error.reason
    host.acknowledge(group, 2)
    assert new in host.scheduler.groups
    return None


def set_to_work(host: BenchHost, new: int) -> None:
    """The half is led here, and commits with member 2. Member 3 lacks it."""
    half = host.scheduler.groups[new]
    host.elect(half)
    host.acknowledge(half, 2)


def four_young() -> tuple[BenchHost, Group]:
    host, group = led()
    for new in range(10, 14):
        assert refusal(host, group, new) is None
        host.acknowledge(group, 3)
        set_to_work(host, new)
    return host, group


def test_a_group_gets_its_keys_once_and_only_when_all_hosts_are_known_to_understand() -> None:
    host, group = led()
    change = Change(keys=KeyRange(b"a", b"m"))
    group.routes[2].protocol = PROTOCOL_NEWEST
    group.routes[3].protocol = 0
    assert "the host at h3:1 has not said yet" in str(host.change(group, change).error)
    group.routes[3].protocol = PROTOCOL_NEWEST
    assert host.change(group, change).error is None
    host.acknowledge(group, 2)
    assert group.machine.key_range == group.membership.key_range == change.keys
    assert "has its keys already" in str(host.change(group, Change(keys=KeyRange())).error)


def test_a_member_that_needs_a_snapshot_prevents_splits_while_it_answers() -> None:
    host, group = led()
    progress = group.raft.progress[3]
    progress.become_snapshot(group.raft.last_index)
    assert progress.state is SNAPSHOT
    assert refusal(host, group, 8) == "member 3 needs a snapshot first"
    progress.recent_active = False
    assert refusal(host, group, 8) is None


def test_a_group_divides_again_when_its_last_half_has_committed() -> None:
    """S3."""
    host, group = led()
    assert refusal(host, group, 8) is None
    assert refusal(host, group, 9) == NOT_AT_WORK
    set_to_work(host, 8)
    assert refusal(host, group, 9) is None


def test_a_host_leads_four_halves_at_most_that_others_lack() -> None:
    host, group = four_young()
    assert refusal(host, group, 20) == NOT_EVERYWHERE
    host.acknowledge(host.scheduler.groups[10], 3)
    assert refusal(host, group, 20) is None


def test_a_half_that_others_lack_counts_for_ten_election_timeouts() -> None:
    host, group = four_young()
    oldest = host.scheduler.splits._young[host.scheduler.groups[10]]
    oldest.since -= 10 * host.config.election_ticks
    assert refusal(host, group, 20) == NOT_EVERYWHERE
    oldest.since -= 1
    assert refusal(host, group, 20) is None


# --- planted bugs --------------------------------------------------------------------------------


def overlooked(words: str) -> AbstractContextManager[None]:
    """The leader takes what it would refuse with these words."""
    real = Splits.objection

    def objection(self: Splits, group: Group, payload: bytes) -> Any:
        found = real(self, group, payload)
        return None if isinstance(found, str) and words in found else found

    return replaced(Splits, "objection", objection)


PLANTED: dict[Callable[[], None], Callable[[], AbstractContextManager[None]]] = {
    test_a_member_that_needs_a_snapshot_prevents_splits_while_it_answers: lambda: overlooked("a snapshot"),
    test_a_group_divides_again_when_its_last_half_has_committed: lambda: overlooked(NOT_AT_WORK),
    test_a_host_leads_four_halves_at_most_that_others_lack: lambda: replaced(splits, "YOUNG_MAX", 5),
    test_a_half_that_others_lack_counts_for_ten_election_timeouts: lambda: replaced(
        splits, "YOUNG_TIMEOUTS", 1000
    ),
}


@pytest.mark.parametrize("shows", PLANTED, ids=lambda each: each.__name__)
def test_a_rule_that_is_left_out_is_missed(shows: Callable[[], None]) -> None:
    with PLANTED[shows](), pytest.raises(AssertionError):
        shows()
