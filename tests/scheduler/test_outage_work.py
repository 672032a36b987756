"""A member that is away or far behind makes no write or read cost more. Work is counted, not timed."""

import pytest

from multiraft.engine.liveness import leader_balance
from multiraft.engine.peers import catch_up
from multiraft.engine.raft.progress import REPLICATE
from multiraft.messages import Lane
from tests.scheduler.work_cluster import Answers, WorkCluster

GROUPS = range(1, 9)


class Outage(WorkCluster):
    """The first host leads, and the last ones have the trouble."""

    def __init__(self, hosts=3, away=1, learners=0):
        self.redials = []
        super().__init__(hosts)
        self.create(len(GROUPS), learners)
        self.load(10)
        names = [host.transport.address for host in self.hosts]
        self.links = [(a, b) for a in names for b in names if a != b and {a, b} & {*names[-away:]}]

    def _schedule(self, delay_s, callback):
        if delay_s:
            self.redials.append(callback)
        else:
            super()._schedule(delay_s, callback)

    def load(self, waves, call=WorkCluster.write, per_tick=5):
        for wave in range(waves):
            call(self, GROUPS)
            self.tick((wave + 1) % per_tick == 0)

    def costs(self):
        """The leader's function calls for some writes, and for some reads."""
        calls = WorkCluster.write, WorkCluster.read
        return [self.counted(lambda call=call: self.load(40, call, 20))[0].calls for call in calls]

    def followers(self):
        return [self.led(group).raft.progress[self.size] for group in GROUPS]

    def catching_up(self):
        return sum(each.state is REPLICATE for each in self.followers())

    def has_caught_up(self):
        return [each.match for each in self.followers()] == [self.led(g).raft.last_index for g in GROUPS]

    def cut_off(self):
        for link in self.links:
            self.network.cut(*link)

    def hang(self, lanes=Lane):
        for link in self.links:
            for lane in lanes:
                self.network.stall(*link, lane)

    def lag(self):
        self.hang([Lane.BULK])

    def reconnect(self):
        """Returns once the leader has answers to its probes."""
        for link in self.links:
            self.network.heal(*link)
        redials, self.redials = self.redials, []
        for redial in redials:
            redial()
        while not self.catching_up():
            assert self.step()

    def compact(self):
        self.write(GROUPS, 1500)
        for group in GROUPS:
            self.hosts[0].scheduler.want_snapshot(self.led(group), Answers())
        self.tick(5)
        assert self.led(1).raft.first_index > self.followers()[0].match + 1


@pytest.mark.plain
@pytest.mark.parametrize("trouble", [Outage.cut_off, Outage.hang, Outage.lag])
@pytest.mark.parametrize("shape", [(3, 1, 0), (4, 1, 1), (5, 2, 0)], ids=["voter", "learner", "two_of_five"])
def test_calls_cost_no_more_however_long_a_member_is_away(trouble, shape):
    cluster = Outage(*shape)
    healthy = cluster.costs()
    trouble(cluster)
    for age in (cluster.tick, lambda: cluster.load(300), cluster.compact):
        age()
        ratios = [now / then for now, then in zip(cluster.costs(), healthy, strict=True)]
        assert max(ratios) <= 1.05, (age, ratios)  # a member that answers heartbeats is probed once a tick


@pytest.fixture
def returned(monkeypatch):
    """The last host is back, and its window has room for two of its backlogs."""
    monkeypatch.setattr(catch_up, "WINDOW_WEIGHT", 2 * catch_up.GROUP_WEIGHT_MIN)
    cluster = Outage()
    cluster.cut_off()
    cluster.load(40)
    cluster.reconnect()
    return cluster


def test_a_returning_host_gets_further_backlogs_as_it_acknowledges_the_first(returned):
    assert returned.catching_up() == 2
    returned.settle()
    assert returned.has_caught_up(), "without waiting for a tick"
    assert not returned.hosts[0].scheduler._catch_up.queues


def test_backlogs_that_are_never_acknowledged_block_no_others(returned):
    returned.lag()
    returned.load(45)
    assert returned.catching_up() == 2
    returned.tick(2)
    assert returned.catching_up() > 2


def test_followers_that_wait_for_their_turn_are_not_probed_again(returned):
    returned.network.stall("h3:1", "h1:1", Lane.BULK)
    returned.tick(3)
    waiting = [group for group, each in zip(GROUPS, returned.followers(), strict=True) if each.held_answer]
    answers = returned.hosts[-1].transport._lanes["h1:1", Lane.BULK].outbox
    before = len(answers)
    returned.read(waiting)
    returned.write(waiting)
    assert (len(waiting), len(answers)) == (6, before)


def test_an_answer_from_before_a_broken_link_starts_no_catch_up(returned):
    returned.cut_off()
    returned.tick()
    assert not any(each.held_answer for each in returned.followers())
    returned.tick(10)
    returned.reconnect()
    returned.settle()
    assert returned.has_caught_up()


def test_a_host_asks_for_no_leaders_while_many_of_its_groups_lack_entries(returned, monkeypatch):
    monkeypatch.setattr(leader_balance, "LAGGING_MAX", 1)
    balance = returned.hosts[-1].scheduler._balance
    assert balance._is_catching_up()
    returned.settle()
    assert not balance._is_catching_up()
