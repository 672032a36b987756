"""Leaders go back to where they belong, once, and not against anybody's will."""

from __future__ import annotations

from multiraft.engine.liveness.leader_balance import SETTLE_TIMEOUTS
from multiraft.engine.raft.core import RaftRole
from multiraft.messages import PLACED
from tests.scheduler.many import Hosts

GROUPS = 30
TIMEOUT_S = 1.0
"""With the default ticks."""


def led_by_all() -> Hosts:
    hosts = Hosts()
    hosts.create(range(1, GROUPS + 1))
    hosts.until_led(GROUPS, 10)
    assert hosts.leaders() == [10, 10, 10]
    return hosts


def run(hosts: Hosts, timeouts: float) -> None:
    for _ in range(round(timeouts * TIMEOUT_S / 0.05)):
        hosts.turn(0.05)


def test_a_host_that_is_back_gets_its_groups_again() -> None:
    hosts = led_by_all()
    hosts.isolate_last()
    run(hosts, 5)
    assert sum(hosts.leaders()[:2]) == GROUPS
    hosts.restart_last()
    hosts.isolate_last(False)
    run(hosts, SETTLE_TIMEOUTS - 2)
    assert hosts.leaders()[2] == 0, "it has only just come back"
    run(hosts, 10)
    assert hosts.leaders() == [10, 10, 10]
    terms = [group.raft.term for group in hosts.schedulers[0].groups.values()]
    run(hosts, 30)
    assert terms == [group.raft.term for group in hosts.schedulers[0].groups.values()], "and that is all"


def test_a_leader_that_was_given_the_leadership_by_name_keeps_it() -> None:
    """Also when the host that the group is due to is started again."""
    hosts = led_by_all()
    moved = [group for group in hosts.schedulers[2].groups.values() if group.raft.role is RaftRole.LEADER]
    for group in moved:
        group.raft.transfer_leadership(1, PLACED)
        hosts.schedulers[2].mark_dirty(group)
    run(hosts, 20)
    assert hosts.leaders() == [20, 10, 0]
    hosts.restart_last()
    run(hosts, 20)
    assert hosts.leaders() == [20, 10, 0]


def test_a_member_that_was_told_to_step_down_does_not_ask_before_it_is_started_again() -> None:
    hosts = led_by_all()
    last = hosts.schedulers[2]
    for group in list(last.groups.values()):
        if group.raft.role is RaftRole.LEADER:
            last.declined(group)
            group.raft.transfer_leadership(1)
            last.mark_dirty(group)
    run(hosts, 20)
    assert hosts.leaders() == [20, 10, 0]
    hosts.restart_last()
    run(hosts, 20)
    assert hosts.leaders() == [10, 10, 10]


def test_a_host_that_keeps_losing_its_groups_waits_longer_each_time() -> None:
    hosts = led_by_all()
    back_after = []
    for _ in range(4):
        hosts.isolate_last()
        run(hosts, 5)
        hosts.isolate_last(False)
        waited = 0
        while hosts.leaders() != [10, 10, 10]:
            run(hosts, 1)
            waited += 1
            assert waited < 100
        back_after.append(waited)
    assert back_after[-1] >= 2 * back_after[0], back_after
