"""Every condition under which a reconciler changes members, or makes or deletes a replica. On paper."""

# ruff: noqa: ARG001 - trio runs on `autojump_clock` only if it is an argument

from functools import partial
from itertools import product
from types import SimpleNamespace

import attrs
import cbor2
import pytest
import trio

from multiraft import HostUnreachable, MembershipRejected
from multiraft.cluster.control.reconciler import ANSWER_S, OUTDATED, Reconciler
from multiraft.cluster.machine.standing import TAGS, Stand
from multiraft.cluster.model.table import GroupRow, Table
from multiraft.engine.groups.later import Later
from multiraft.engine.groups.members import Membership
from multiraft.engine.groups.meta import GroupMeta
from multiraft.types import KeyRange, Member, Role
from tests.cluster.control.test_looks import GROUP, first_host

VERSION, LAST = 5, 9
CURRENT = Stand(applied=LAST, version=VERSION, last=LAST, leads=False, lists_us=False, busy=False)
STANDS = {
    "current": CURRENT,
    "lags": CURRENT._replace(applied=LAST - 1),
    "older": CURRENT._replace(version=VERSION - 1),
    "lists us": CURRENT._replace(lists_us=True),
    "busy": CURRENT._replace(busy=True),
    "replaced": CURRENT,  # another member answers at its address
    "silent": None,
}


def members(*voters, learners=()):
    roles = dict.fromkeys(voters, Role.VOTER) | dict.fromkeys(learners, Role.LEARNER)
    return tuple(Member(id_, f"h{id_}:1", role) for id_, role in roles.items())


class Paper:
    """Host 1, which leads a group. `states` has the answers of the members, and `done` what was changed."""

    def __init__(self):
        self.router = router = first_host("AAAAA")
        self.table, self.host, self.group = router.table, router.host, router.host.groups[GROUP]
        self.states, self.leader, self.done, self.barriers = {}, None, [], []
        vars(self.host).update(
            config=SimpleNamespace(election_ticks=10, tick_interval_s=0.1, leader_wait_s=10),
            call=self._call,
            group=lambda _: SimpleNamespace(read_barrier=self._barrier),
            remove_group=lambda _: self._note("delete"),
            create_replica=lambda *_: self._note("create"),
            silent_s=lambda _: 0,
            taken_into=lambda _: None,
            never_had=lambda *_: True,
            upper=SimpleNamespace(attach_provisioning=lambda _: None),
        )
        self.group.meta, self.group.generation = GroupMeta(1, 77), 77
        self.group.change_membership = lambda **change: self._note(change)
        self.group.raft = SimpleNamespace(
            committed=LAST,
            last_index=LAST,
            progress={id_: SimpleNamespace(match=LAST) for id_ in range(1, 6)},
            tracker=SimpleNamespace(config=SimpleNamespace(outgoing=())),
        )
        self.has(members(1, 2, 3, learners=[4]))
        router.row_of = lambda *_: "row"
        self.reconciler = Reconciler(router, lambda _: None)

    def has(self, listed, version=VERSION):
        self.group.members = {each.id: each for each in listed}
        self.group.membership = Membership(self.group.members, version, KeyRange())

    def _note(self, change):
        self.done.append(change)
        return Later.of(None)

    async def _barrier(self):
        if self.barriers:
            await self.barriers.pop(0)()

    async def _call(self, address, *_):
        state = self.states.get(id_ := int(address[1]), "current")
        if (stand := STANDS[state]) is None:
            raise HostUnreachable(address)
        return cbor2.dumps([id_ + 10 * (state == "replaced"), *stand._replace(leads=id_ == self.leader)])


@pytest.mark.parametrize("voters", [(2, 3), (2, 3, 4)])
@pytest.mark.parametrize("leader", [2, None])
async def test_a_removed_replica_stays_while_a_voter_may_need_it(voters, leader, autojump_clock):
    """A silent voter is passed over from the second look at the same membership on, if a leader answers."""
    for states in product([each for each in STANDS if each != "busy"], repeat=len(voters)):
        paper = Paper()
        paper.states, paper.leader = dict(zip(voters, states, strict=True)), leader
        all_know = {*states} <= {"current", "lags"}
        enough_know = {*states} <= {"current", "silent", "replaced"} and (leader, states[0]) == (2, "current")
        enough_know &= 2 * states.count("current") > len(voters)
        for look, version in enumerate([VERSION - 2, VERSION, VERSION, VERSION]):
            if look == 3:
                paper.leader = None
            if version < VERSION and "older" in states:
                continue
            row = GroupRow(GROUP, KeyRange(), (0, version), members(*voters, learners=[5]))
            marks = {**paper.reconciler._marks}
            paper.done.clear()
            await paper.reconciler._delete(row, paper.group)
            assert bool(paper.done) == (all_know or (enough_know and look == 2)), (states, look)
            if paper.done:  # the next look finds the replica still there
                paper.reconciler._marks = marks


@pytest.mark.parametrize("lost", [3, 4])
async def test_a_lost_member_is_removed_only_if_it_is_silent_and_a_majority_of_the_others_is_not(
    lost, autojump_clock
):
    for states in product(["current", "silent", "replaced"], repeat=3):
        paper = Paper()
        paper.states = dict(zip((2, 3, 4), states, strict=True))
        heard = {1} | {id_ for id_, state in paper.states.items() if state == "current"}
        if lost in heard or len(heard - {4}) < 2:
            with pytest.raises(MembershipRejected):
                await paper.reconciler.forget(paper.group, [lost])
            assert not paper.done
        else:
            await paper.reconciler.forget(paper.group, [lost])
            assert [(each["remove"], each["expected"]) for each in paper.done] == [([lost], VERSION)]


MEANWHILE = {
    "the move is cancelled": lambda paper: paper.table.aim(GROUP, [1, 2, 3]),
    "the new replica falls silent": lambda paper: paper.states.update({4: "silent"}),
    "the new replica has not applied its log": lambda paper: paper.states.update({4: "lags"}),
    "the new replica is lost": lambda paper: paper.states.update({4: "replaced"}),
    "the others fall silent": lambda paper: paper.states.update({1: "silent", 2: "silent"}),
    "the old replica has callers": lambda paper: paper.states.update({3: "busy"}),
    "the old replica may have callers": lambda paper: paper.states.update({3: "silent"}),
    "the members change": lambda paper: paper.has(members(1, 2, 3, learners=[4, 5]), VERSION + 1),
}


async def lead(paper, after_s):
    await trio.sleep(after_s)
    await paper.reconciler._lead(paper.table.groups[GROUP], paper.group)
    return [(each["promote"], each["remove"], each["expected"]) for each in paper.done]


@pytest.mark.parametrize("is_slow", [False, True])
@pytest.mark.parametrize("event", [None, *MEANWHILE])
async def test_a_move_goes_by_what_is_true_after_its_last_barrier(event, is_slow, autojump_clock):
    async def happen():
        if event:
            MEANWHILE[event](paper)

    paper = Paper()
    paper.table.aim(GROUP, [1, 2, 4])
    paper.barriers = [partial(trio.sleep, 2 * ANSWER_S)] * is_slow + [happen]
    assert await lead(paper, 0) == await lead(paper, 0.6) == []
    assert await lead(paper, 0.6) == ([] if event else [((4,), (3,), VERSION)])


async def test_each_membership_and_each_target_gets_its_own_waiting_time(autojump_clock):
    paper = Paper()
    paper.table.aim(GROUP, [1, 2, 4])
    assert await lead(paper, 0) == []
    paper.has(members(1, 2, 3, learners=[4]), VERSION + 1)
    assert await lead(paper, 1.1) == []
    paper.states = {2: "busy", 3: "busy"}
    assert await lead(paper, 1.1) == []
    paper.table.aim(GROUP, [1, 3, 4])
    assert await lead(paper, 100) == []
    assert await lead(paper, 100) == [((4,), (2,), VERSION + 1)]


async def test_members_are_not_reported_during_a_joint_change(autojump_clock):
    paper = Paper()
    reconciler = Reconciler(paper.router, lambda _: KeyRange())
    assert reconciler._own_row(paper.group) == "row"
    paper.group.raft.tracker.config.outgoing = (1, 2, 3)
    assert reconciler._own_row(paper.group) is None


@pytest.mark.parametrize(
    ("replica", "stamp", "listed", "target", "expected"),
    [
        ("member", (0, VERSION), (2, 3, 4), (2, 3, 4), "delete"),
        ("member", (0, VERSION + 1), (2, 3, 4), (1, 2, 3), "delete"),
        ("member", (0, VERSION - 1), (2, 3, 4), (2, 3, 4), None),  # it may have been added since
        ("member", (0, VERSION + 1), (1, 2, 3), (2, 3, 4), None),
        ("member", (0, VERSION + 1), (), (2, 3, 4), None),
        ("member", (0, VERSION + 1), (2, 3, 4), (), None),
        ("member", (TAGS + 78, VERSION + 1), (2,), (2,), OUTDATED),
        ("member", (TAGS + 78, 1), (2,), (1, 2), OUTDATED),
        ("forced", (0, VERSION + 1), (2, 3, 4), (2, 3, 4), None),  # the row is of its former generation
        ("blank", (0, VERSION), (2, 3, 4), (2, 3, 4), "delete"),
        ("blank", (0, VERSION), (1, 2, 3), (2, 3, 4), None),  # a majority may need it
        ("blank", (0, VERSION), (2, 3, 4), (), None),
        ("forgotten", (0, VERSION), (1, 2, 3), (1, 2, 3), None),  # its log has entries
    ],
)
async def test_what_a_row_means_for_a_follower(replica, stamp, listed, target, expected, autojump_clock):
    paper = Paper()
    paper.group.leader = None
    paper.table.groups[GROUP] = GroupRow(GROUP, KeyRange(), stamp, members(*listed), target)
    paper.reconciler._delete = lambda *_: paper.host.remove_group(GROUP)
    if replica == "blank":
        paper.has(())
    elif replica == "forced":
        paper.group.meta = GroupMeta(1, 76).forced(1, 77, 3)
    elif replica == "forgotten":
        paper.group.meta = GroupMeta(1, 77, forgotten="proof")
    job = paper.reconciler._job(GROUP)
    assert (job and (await job() or paper.done[0])) == expected
    if expected == OUTDATED:
        assert (paper.done, paper.router.leaving) == ([], {GROUP})


async def test_a_blank_replica_that_has_joined_meanwhile_is_not_given_up(autojump_clock):
    paper = Paper()
    await paper.reconciler._give_up(paper.group)
    assert not paper.done


def tenant_host(hosts):
    """Range 8 is to be on `hosts`. Its keys were those of `GROUP`, which is dropped."""
    paper = Paper()
    paper.table = paper.router.table = Table(paper.table.hosts.values())
    paper.table.drop(GROUP, KeyRange())
    paper.table.create(8, KeyRange(b"a"), hosts)
    return paper, lambda: paper.reconciler.provisioning.job(8, paper.table.hosts[1])


SINCE_CREATION = {
    "dropped": lambda paper: paper.table.drop(8, KeyRange(b"a")),
    "changed": lambda paper: paper.table.report(attrs.evolve(paper.table.groups[8], stamp=(0, 3))),
    "deleted here": lambda paper: vars(paper.host).update(never_had=lambda *_: False),
}


@pytest.mark.parametrize("in_barrier", [False, True])
@pytest.mark.parametrize("event", [None, *SINCE_CREATION])
async def test_an_initial_member_is_made_only_for_a_range_that_is_still_new(
    event, in_barrier, autojump_clock
):
    async def happen():
        if event:
            SINCE_CREATION[event](paper)

    paper, next_job = tenant_host([1, 2, 3])
    paper.host.groups.clear()
    if in_barrier:
        paper.barriers = [happen]
    else:
        await happen()
    if job := next_job():
        await job()
    assert paper.done == ([] if event else ["create"])


@pytest.mark.parametrize("hosts", [[1], [2]], ids=["initial member", "joins later"])
async def test_no_replica_is_made_until_the_dropped_one_is_discarded(hosts, autojump_clock):
    async def fail(_):
        del paper.host.groups[GROUP]
        assert "still being deleted" in await next_job()()
        raise HostUnreachable("injected")

    paper, next_job = tenant_host(hosts)
    paper.table.aim(8, [1])
    assert "still being deleted" in await next_job()()
    paper.host.drop_replica = fail
    with pytest.raises(HostUnreachable):
        await paper.reconciler.provisioning.job(GROUP, paper.table.hosts[1])()
    assert "still being deleted" in await next_job()()


@pytest.mark.parametrize(("listed", "frozen_for"), [(1, 1), (4, 1), (1, 4)])
@pytest.mark.parametrize("split", ["not applied", "under way", "over"])
async def test_a_merged_replica_stays_for_a_group_that_has_yet_to_split_off_here(split, listed, frozen_for):
    """Elsewhere the group has split at "g", and its new half has taken in the group from "m" on."""
    paper, right, half = Paper(), GROUP + 1, GROUP + 2
    paper.table.report(GroupRow(GROUP, KeyRange(b"", b"g"), (0, VERSION), members(1, 2, 3)))
    paper.table.unite(right, GroupRow(half, KeyRange(b"g"), (0, VERSION), members(listed, 2, 3)))
    paper.group.membership = SimpleNamespace(version=VERSION, halves=[half] * (split == "under way"))
    merged = paper.host.groups[right] = SimpleNamespace(id=right, removed=None, frozen=True, failed=None)
    merged.membership = SimpleNamespace(frozen=SimpleNamespace(members=(frozen_for, 2, 3)))
    log = SimpleNamespace(has_conf_change=lambda *_: False)
    merged.applied, merged.raft = LAST, SimpleNamespace(log=log, first_index=1, last_index=LAST)
    keys = {GROUP: KeyRange(b"", b"m" if split == "not applied" else b"g"), right: KeyRange(b"m")}
    paper.reconciler._key_ranges = lambda group: keys.get(group.id)
    assert paper.reconciler._is_left_over(merged) == (split == "over" or listed != 1 or frozen_for != 1)
