"""What a host's reconciler and overseer make of a table, with groups and hosts on paper."""

from __future__ import annotations

from collections import Counter
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio
from trio.testing import MockClock

from multiraft.cluster.control import overseer
from multiraft.cluster.control.addresses import is_unsure
from multiraft.cluster.control.reconciler import Reconciler
from multiraft.cluster.machine.machines import DIRECTORY, Directory
from multiraft.cluster.model.moves import Step
from multiraft.cluster.model.settings import Settings
from multiraft.cluster.model.table import GroupRow, HostState, Table
from multiraft.cluster.planning.pace import APART_S, BESIDE_LEADERS, HEARD_S, LEAST
from multiraft.cluster.planning.presence import Presence, Report
from multiraft.cluster.planning.rounds import ON_LEAVING, WHY, Plan
from multiraft.engine.groups.later import Later
from multiraft.types import KeyRange, Member, Role

GROUP = 7
UNUSED: Any = None


def first_host(zones: str) -> Any:
    """The router of host 1, which leads a group on four hosts. The last copy has no vote."""
    table = Table(settings=Settings(copies=4))
    for number, zone in enumerate(zones, 1):
        table.register(number, f"h{number}:1", zone, f"machine{number}")
    members = {n: Member(n, f"h{n}:1", Role.VOTER if n < 4 else Role.LEARNER) for n in table.hosts}
    table.report(GroupRow(GROUP, KeyRange(b""), (0, 1), tuple(members.values())))
    table.aim(GROUP, [*members])
    group = SimpleNamespace(
        id=GROUP,
        member_id=1,
        members=members,
        leader=members[1],
        membership=SimpleNamespace(members=members, sealed=False),
        meta=SimpleNamespace(forgotten="", hosts={}, suspects=()),
        removed=None,
        failed=None,
    )
    host = SimpleNamespace(
        id=1,
        groups={GROUP: group},
        answer=lambda *_: None,
        events=lambda: SimpleNamespace(take=list),
        timings=lambda: None,
        is_changing=lambda _: False,
        keys_being_deleted=dict,
        deletion_failure=lambda _: None,
        stopped_at=lambda _: None,
        upper=SimpleNamespace(attach_provisioning=lambda _: None),
    )
    directory = Directory()
    directory.table = table
    return SimpleNamespace(host=host, table=table, directory=directory, leaving=set(), register={}.setdefault)


def planner_of(router: Any, plans: list[Plan], monkeypatch: pytest.MonkeyPatch) -> overseer.Overseer:
    """An overseer that takes one of `plans` in each round."""
    monkeypatch.setattr(overseer, "_planned", lambda *_: (plans.pop(0), 0.0))
    monkeypatch.setattr(overseer, "run_in_thread", lambda work: Later.of(work()))
    monkeypatch.setattr(overseer, "Loads", lambda _: None)
    return overseer.Overseer(router, cast("Any", SimpleNamespace(bulletin=UNUSED)), UNUSED, UNUSED)


async def look(router: Any, steps: list[object]) -> None:
    """Have a reconciler look on. `steps` gets what it would change, with all members caught up."""

    class Noting(Reconciler):
        async def _lead(self, row: GroupRow, group: Any) -> str:
            steps.append(self._next_step(row, row.members, {*group.members}))
            return "nothing is changed on paper"

    async with trio.open_nursery() as nursery:
        await Noting(router, lambda _: None)._look(nursery)


async def test_a_voter_that_is_gone_loses_its_vote_although_no_row_of_a_group_changes(
    autojump_clock: MockClock,  # noqa: ARG001 - trio runs on it
) -> None:
    router, steps = first_host("AAAA"), list[object]()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(look, router, steps)
        await trio.sleep(5)
        assert steps == []
        router.table.mark(2, HostState.GONE)
        await trio.sleep(5)
        nursery.cancel_scope.cancel()
    assert {*steps} == {Step(promote=(4,), demote=(2,))}


async def test_a_leader_looks_again_until_it_has_heard_a_member_at_an_address_that_was_left(
    autojump_clock: MockClock,  # noqa: ARG001 - trio runs on it
) -> None:
    router = first_host("AAAA")
    table, group = router.table, router.host.groups[GROUP]
    assert not is_unsure(group, 1, table), "nobody has moved"
    table.register(2, "elsewhere:1", "A", "machine2")
    table.register(3, "h2:1", "A", "machine3")
    table.register(2, "h3:1", "A", "machine2")
    group.meta.hosts[2] = 2
    assert is_unsure(group, 1, table)
    follower: Any = SimpleNamespace(**vars(group) | {"leader": None})
    assert not is_unsure(follower, 1, table)
    group.meta.hosts.clear()
    told: list[tuple[int, str]] = []

    async def update_member(member: int, *, address: str, **_: int) -> None:
        told.append((member, address))
        await trio.sleep_forever()

    group.update_member, group.meta.former, group.membership.version = update_member, (), 1
    async with trio.open_nursery() as nursery:
        nursery.start_soon(look, router, list[object]())
        await trio.sleep(5)
        assert told == [], "for all that it knows, they are where they are listed"
        group.meta.hosts |= {2: 2, 3: 3}  # no event tells of that
        await trio.sleep(5)
        nursery.cancel_scope.cancel()
    assert len(told) == 1
    assert not is_unsure(group, 1, table)


@pytest.mark.parametrize("is_led", [False, True])
async def test_only_a_group_that_has_a_leader_is_handed_over(
    is_led: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whatever a plan says. There is no group 99."""
    router, presence, handed = first_host("AAAA"), Presence(0.0), list[tuple[int, int]]()
    router.answered = lambda *_: None
    presence.hear(Report(1, None, (), {99: 0.0} | ({GROUP: 0.0} if is_led else {})), trio.current_time())
    planning = planner_of(router, [Plan({}, {GROUP: 2, 99: 2}, Counter())], monkeypatch)
    nursery: Any = SimpleNamespace(start_soon=lambda _, group, member, *__: handed.append((group, member)))
    await planning._plan(nursery, presence, router.table, Settings())
    assert handed == ([(GROUP, 2)] if is_led else [])
    assert planning._leaders_pace.next_at <= trio.current_time(), "without clients that is no debt"


@pytest.mark.parametrize("clients", [False, True])
async def test_a_host_begins_the_moves_of_a_plan_at_the_pace_of_the_planner_if_there_are_clients(
    clients: bool,
    monkeypatch: pytest.MonkeyPatch,
    autojump_clock: MockClock,  # noqa: ARG001 - trio runs on it
) -> None:
    router, presence, joined = first_host("A" * 16), Presence(0.0), dict[int, float]()
    others = tuple(Member(n, f"h{n}:1", Role.VOTER) for n in (2, 3, 4))
    for group in range(10, 15):
        router.table.report(GroupRow(group, KeyRange(b"%d" % group, b"%d" % (group + 1)), (0, 1), others))

    async def propose(data: bytes) -> object:
        await trio.lowlevel.checkpoint()
        return router.directory.apply([SimpleNamespace(data=data)])[0]

    class Noting(Reconciler):
        async def _join(self, row: GroupRow) -> str:
            joined.setdefault(row.id, trio.current_time())
            return "nothing is joined on paper"

    router.host.groups.clear()
    router.host.group = {DIRECTORY: SimpleNamespace(propose=propose)}.get
    router.host.taken_into = lambda _: None
    presence.hear(Report(1, None, (), {GROUP: 100.0 * clients}), 0.0)
    plan = Plan(dict.fromkeys(range(10, 15), (1, 2, 3)), {}, Counter())
    planning = planner_of(router, [plan], monkeypatch)
    async with trio.open_nursery() as nursery:
        await planning._plan(nursery, presence, router.table, Settings())
        nursery.start_soon(Noting(router, lambda _: None)._look, nursery)
        await trio.sleep(5)
        nursery.cancel_scope.cancel()
    times = sorted(joined[group] for group in plan.hosts)
    if clients:
        assert times == pytest.approx([HEARD_S + place / (16 * LEAST) for place in range(5)])
    else:
        assert times[-1] <= 5 * APART_S
        assert planning._copies_pace.next_at == 0, "what moved while there were no clients is no debt"


@pytest.mark.parametrize(("leaders_left", "share"), [(1, 1.0), (100, BESIDE_LEADERS)])
async def test_copies_give_way_for_as_long_as_many_leaders_are_handed_over(
    leaders_left: int,
    share: float,
    monkeypatch: pytest.MonkeyPatch,
    autojump_clock: MockClock,  # noqa: ARG001 - trio runs on it
) -> None:
    router, presence, apart_s = first_host("AAAA"), Presence(0.0), list[float]()
    presence.hear(Report(1, None, (), {GROUP: 100.0}), 0.0)
    handing = Plan({}, {99: 2}, Counter(), leaders_left=leaders_left)
    plans = [handing, Plan({}, {}, Counter()), Plan({}, {}, Counter())]
    planning = planner_of(router, plans, monkeypatch)
    while plans:
        await planning._plan(UNUSED, presence, router.table, Settings())
        apart_s.append(planning._copies_pace.apart_s)
        await trio.sleep(1)
    assert apart_s == pytest.approx([apart_s[0], apart_s[0] / share, apart_s[0]])


async def test_a_round_in_which_no_host_has_room_does_not_slow_the_rest_of_a_drain(
    monkeypatch: pytest.MonkeyPatch,
    autojump_clock: MockClock,  # noqa: ARG001 - trio runs on it
) -> None:
    router, presence, paces = first_host("AAAAA"), Presence(0.0), list[float]()
    router.table.report(GroupRow(8, KeyRange(b"a", b"b"), (0, 1), (Member(1, "h1:1", Role.VOTER),)))
    router.table.aim(8, [1, 2])
    presence.hear(Report(1, None, (), {GROUP: 100.0}), 0.0)
    some = Plan({GROUP: (1, 2, 3, 5)}, {}, Counter({WHY[ON_LEAVING]: 1}), copies_left=450)
    plans = [some, some._replace(hosts={}, copies_left=200), *[some._replace(copies_left=200)] * 2]
    planning = planner_of(router, plans, monkeypatch)
    monkeypatch.setattr(overseer, "propose", lambda *_: Later.of([GROUP]))
    while plans:
        await planning._plan(UNUSED, presence, router.table, Settings())
        paces.append(5 * planning._copies_pace.per_host)
        await trio.sleep(1)
    assert paces[1:] == pytest.approx([450 / Settings().spread_s] * 3)


async def test_a_leader_that_is_to_drop_a_copy_does_not_say_that_it_hears_no_majority() -> None:
    router = first_host("AAAA")
    router.table.aim(GROUP, [1, 2, 3])
    router.host.config = SimpleNamespace(election_ticks=10, tick_interval_s=0.1)
    group = router.host.groups[GROUP]
    group.raft = SimpleNamespace(committed=9, progress={n: SimpleNamespace(match=9) for n in group.members})
    group.meta.former, group.membership.version = (), 1
    waits = await Reconciler(router, lambda _: None)._lead(router.table.groups[GROUP], group)
    assert waits == "its replicas must stay caught up for an election timeout"


@pytest.mark.parametrize(
    ("zones", "expected"), [("ABCA", set()), ("ABAC", {Step(promote=(4,), demote=(3,))})]
)
async def test_of_four_copies_in_three_zones_one_in_each_votes(
    zones: str,
    expected: set[Step],
    autojump_clock: MockClock,  # noqa: ARG001 - trio runs on it
) -> None:
    """Else the loss of one zone would stop the group, which it does not with three copies."""
    steps: list[object] = []
    with trio.move_on_after(5):
        await look(first_host(zones), steps)
    assert {*steps} == expected


@pytest.mark.parametrize(("silent_s", "waits"), [(0, True), (9, True), (11, False)])
async def test_a_move_does_not_wait_again_for_a_host_that_has_long_been_unreachable(silent_s, waits):
    router = first_host("AAAA")
    router.host.config, router.host.silent_s = SimpleNamespace(leader_wait_s=10), lambda _: silent_s
    row, group = router.table.groups[GROUP], router.host.groups[GROUP]
    busy = Reconciler(router, lambda _: None)._busy_at(row, group, {3}, {})
    assert (busy is not None) == waits


@pytest.mark.parametrize(
    ("removed", "member", "expected"), [(True, 9, "give up"), (None, 9, "join"), (True, 1, "join")]
)
async def test_a_blank_replica_is_given_up_once_removed_and_unlisted(
    removed: bool | None, member: int, expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    router = first_host("AAAA")
    group = router.host.groups[GROUP]
    group.members.clear()
    group.leader, group.removed, group.member_id = None, removed, member
    monkeypatch.setattr(Reconciler, "_give_up", lambda *_: Later.of("give up"))
    monkeypatch.setattr(Reconciler, "_join", lambda *_: Later.of("join"))
    job = Reconciler(router, lambda _: None)._job(GROUP)
    assert job is not None
    assert await job() == expected
