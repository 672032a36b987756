"""Work that is saved for each of many groups when they are created, lose a host or commit."""

from multiraft.engine.liveness.elections import CROWD
from multiraft.engine.raft.core import RaftRole
from multiraft.engine.raft.replication import TELLING_BEATS
from multiraft.messages import Lane
from tests.scheduler.bench_host import Answer
from tests.scheduler.many import Hosts

IDS = range(1, 61)


def settled(hosts, ticks=60):
    for _ in range(ticks):
        hosts.turn(0.1)
    return hosts


def at_rest():
    hosts = Hosts()
    hosts.create(IDS)
    return settled(hosts)


def test_many_new_groups_need_no_pre_vote():
    hosts = Hosts()
    hosts.create(IDS, 1)
    hosts.turn()
    assert sum(group.raft.role is RaftRole.CANDIDATE for group in hosts.groups()) == 20 - (CROWD - 1)
    assert max(group.raft.term for group in settled(hosts).groups()) == 2, "later attempts have one"


def test_a_host_that_creates_them_late_deposes_no_leader():
    hosts = Hosts()
    hosts.create(IDS, 1)
    hosts.create(IDS, 2)
    before = {(group.id, group.raft.term, group.raft.leader) for group in settled(hosts).groups()}
    assert sum(hosts.leaders()) == len(IDS)
    hosts.create(IDS, 3)
    hosts.until_led(len(IDS), 3)
    assert {(group.id, group.raft.term, group.raft.leader) for group in hosts.groups()} == before


def test_groups_share_their_routes():
    assert len({id(group.routes) for group in at_rest().groups()}) == 3


def test_leaders_rest_soon_after_a_link_has_closed_and_repair_when_it_opens():
    hosts = at_rest()
    first = hosts.schedulers[0]
    led = [*first.leading]
    hosts.isolate_last()
    for lane in Lane:
        first.peer_down("127.0.0.1:3", lane, "closed")
    for group in led:
        group.start_proposal(b"a", Answer())
    settled(hosts, 4)
    assert all(group.at_rest and not group.raft.progress[3].recent_active for group in led)
    hosts.isolate_last(False)
    settled(hosts)
    assert [hosts.schedulers[2].groups[group.id].applied for group in led] == [3] * 20


def test_a_leader_that_stays_awake_tells_a_commit_without_waking_its_followers():
    hosts = at_rest()
    leader = next(iter(hosts.schedulers[0].leading))
    follower = hosts.schedulers[1].groups[leader.id]
    leader.start_proposal(b"a", Answer())
    hosts.turn()
    since = follower.state_since
    for _ in range(TELLING_BEATS + 1):
        leader.host.mark_dirty(leader)
        hosts.turn(0.1)
    assert (leader.awake, follower.applied, follower.state_since) == (True, 3, since)


def test_a_broken_link_wakes_no_leader_at_rest_and_its_next_write_still_arrives():
    hosts = at_rest()
    first = hosts.schedulers[0]
    first.peer_down("127.0.0.1:3", Lane.BULK, "closed")
    hosts.turn()
    assert not first.awake
    hosts.isolate_last()
    led = [*first.leading]
    for group in led:
        group.start_proposal(b"a", Answer())
    hosts.turn()
    hosts.isolate_last(False)
    settled(hosts, 5)
    assert [hosts.schedulers[2].groups[group.id].applied for group in led] == [3] * 20
