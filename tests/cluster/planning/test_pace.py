"""How fast moves begin while there are clients. Pure, and so with a clock of its own."""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise
from statistics import mean

import pytest

from multiraft.cluster.planning.pace import (
    AHEAD_S,
    APART_S,
    FIRST,
    HEARD_S,
    KEPT_S,
    LEAST,
    PLANS_KEPT,
    ROOM_LEAST,
    SLOWER_MAX,
    UNDER_WAY_S,
    Brake,
    Pace,
    Planned,
    Timetable,
    pace_of_copies,
    pace_of_leaders,
)

ROUND_S = 1.0


def begun(pace: Pace, count: int, *, hosts: int = 5, late: bool = False, at: float = 0.0) -> list[float]:
    """How long after `at` each of `count` moves begins, where the planner's rounds follow each other."""
    pace.look(at, hosts, 0, late=late)
    now, times = at, list[float]()
    while left := count - len(times):
        for _ in range(min(left, pace.look(now, hosts, left, late=late))):
            times.append(pace.next_at - at)
            pace.began(1)
        now += ROUND_S
    return times


def gaps(times: list[float]) -> list[float]:
    return [later - earlier for earlier, later in pairwise(times)]


@pytest.mark.parametrize(("copies", "leaders"), [(60, 20), (500, 167)])
def test_moves_are_spread_over_the_time_that_they_may_take(copies: int, leaders: int) -> None:
    """Also on busy hosts: all copies are there after a minute, and a drained host leads nothing after ten
    seconds."""
    times = begun(pace_of_copies(), copies, late=True)
    assert 40 <= times[-1] <= 50
    assert gaps(times) == pytest.approx([45 / copies] * (copies - 1)), "also from one round to the next"
    times = begun(pace_of_leaders(), leaders, late=True)
    assert times[-1] <= 8
    assert gaps(times) == pytest.approx([min(7 / leaders, 1 / 5)] * (leaders - 1))


def test_a_few_moves_are_soon_over() -> None:
    assert begun(pace_of_copies(), 5)[-1] <= 5


def test_copies_may_be_given_a_part_of_their_pace() -> None:
    whole, part = pace_of_copies(), pace_of_copies()
    assert whole.look(0, 5, 540, late=False) == 15
    assert part.look(0, 5, 540, late=False, share=1 / 3) == 5
    assert part.room == whole.room


def test_very_many_moves_get_faster_while_hosts_have_time() -> None:
    pace = pace_of_copies()
    assert begun(pace, 5000)[-1] < 180
    assert pace.per_host > pace.enough
    assert pace.room == int(5 * pace.per_host * UNDER_WAY_S)
    pace.look(1000, 5, 5000, late=True)
    assert pace.per_host == pace.enough
    pace.look(1001, 5, 5000, late=False)
    assert pace.per_host > pace.enough
    pace.look(1002, 5, 0, late=False)
    assert pace.per_host == pace.least


def test_no_burst_follows_a_rest() -> None:
    pace = pace_of_leaders()
    assert pace.look(0, 4, 0, late=False) == pace.look(1000, 4, 0, late=False) == 4 * pace.least * AHEAD_S
    assert pace.next_at == 1000


def test_one_host_and_a_slow_pace_still_get_somewhere() -> None:
    pace = Pace(within_s=1000, least=0.1, enough=0.1)
    assert begun(pace, 10, hosts=0, late=True)[-1] == pytest.approx(90)
    assert pace.room == ROOM_LEAST


def hears(timetable: Timetable, rounds: range, ahead_s: float, late_s: Callable[[int], float]) -> None:
    """Ten moves in each second, on a host whose clock is `ahead_s` ahead of the planner's."""
    for now in rounds:
        timetable.hear(Planned(range(10 * now, 10 * now + 10), now, now, 0.1), now + ahead_s + late_s(now))


@pytest.mark.parametrize("ahead_s", [0.0, 1e6, -1e6])
def test_all_hosts_know_when_a_move_begins_whatever_their_clocks_say(ahead_s: float) -> None:
    timetable = Timetable(0.25)
    hears(timetable, range(5), ahead_s, lambda now: 0.0 if now == 1 else 0.09)
    times = [timetable.take(group, ahead_s + 4.09) - ahead_s for group in range(40, 50)]
    assert times == pytest.approx([4 + HEARD_S + place / 10 for place in range(10)])


@pytest.mark.parametrize("ahead_s", [1e6, -1e6])
def test_a_planner_with_another_clock_is_understood_at_once(ahead_s: float) -> None:
    timetable = Timetable(0.25)
    hears(timetable, range(5), 0.0, lambda _: 0.0)
    for now in range(5, 5 + PLANS_KEPT):
        timetable.hear(Planned([0], now + ahead_s, now + ahead_s + 0.5, 0.1), now)
        assert timetable.take(0, now) == pytest.approx(now + 0.5 + HEARD_S)


def test_a_plan_that_comes_very_late_puts_no_later_one_off() -> None:
    timetable = Timetable(0.25)
    hears(timetable, range(5), 0.0, lambda now: 0.9 if now == 3 else 0.0)
    assert timetable.take(40, 4.0) == pytest.approx(4 + HEARD_S)


@pytest.mark.parametrize("apart_s", [0.001, 0.07, 0.1, 0.17, 0.2, 4.0])
def test_the_later_jobs_of_a_move_are_whole_steps_later_whenever_they_are_found(apart_s: float) -> None:
    timetable = Timetable(0.25)
    timetable.hear(Planned([7], 0.0, 0.0, apart_s), 0.0)
    times = [timetable.take(7, 0.0)]
    for found_after_s in (0.001, 0.25, 0.01):
        times.append(timetable.take(7, times[-1] + found_after_s))
    first, *others = gaps(times)
    assert others == pytest.approx([first, first])
    assert 0.5 < first < 0.75, "two steps are more than an election timeout"
    if apart_s <= 0.2:
        assert (times[3] - times[0]) / apart_s % 1 == pytest.approx(0.5), "between two that begin"


def test_other_jobs_begin_one_after_the_other_and_none_waits_long() -> None:
    timetable = Timetable(0.25)
    timetable.hear(Planned([1], 0.0, 0.0, 0.1), 0.0)
    timetable.hear(Planned([2], 5.0, 5.0, 0.1), 5.0)
    now = KEPT_S + 1
    timetable.forget_old(now)
    assert (1 in timetable, 2 in timetable) == (False, True)
    times = [timetable.take(group, now) - now for group in (1, *range(3, 100))]
    assert times[:3] == pytest.approx([0, APART_S, 2 * APART_S])
    assert max(times) == pytest.approx(0.25)


def braked(
    brake: Brake, took_ms: Callable[[float], float], seconds: range, *, moves: bool = True, calls: int = 100
) -> list[float]:
    """The pace in each second, of a cluster whose calls take so long at a pace."""
    pace, paces = pace_of_copies(), list[float]()
    for now in seconds:
        pace.look(now, 5, 10_000 if moves else 0, late=False, brake=brake.per_host)
        paces.append(pace.per_host if moves else 0.0)
        brake.hear(calls, calls * took_ms(paces[-1]))
        brake.look(now, paces[-1], 1.0)
    return paces


def knows_the_usual(took_ms: float) -> Brake:
    brake = Brake()
    braked(brake, lambda _: took_ms, range(10), moves=False)
    return brake


@pytest.mark.parametrize("bears", [0.5, 1.0, 2.0])
def test_moves_for_balance_go_as_fast_as_calls_hardly_notice(bears: float) -> None:
    """`bears`: the pace at which calls take as long as they may."""

    def took_ms(pace: float) -> float:
        return 5 * (1 + (SLOWER_MAX - 1) * pace / bears)

    paces = braked(knows_the_usual(5), took_ms, range(10, 200))[20:]
    assert 0.7 * bears < mean(paces) <= bears
    assert max(paces) < 1.3 * bears


def test_a_cluster_with_time_to_spare_is_not_held_back() -> None:
    assert braked(knows_the_usual(5), lambda _: 5, range(10, 40))[-1] >= pace_of_copies().enough


def test_calls_that_became_slower_for_another_reason_hold_moves_back_for_a_while_only() -> None:
    paces = braked(knows_the_usual(5), lambda _: 50, range(10, 90))
    assert min(paces) == LEAST
    assert paces[-1] > FIRST


def test_what_is_usual_is_not_learned_from_a_cluster_that_moves_keep_busy() -> None:
    """The directory has a new leader, which has never seen the cluster at rest."""
    paces = braked(Brake(), lambda pace: 5 + 50 * pace, range(600))
    assert max(paces[30:]) < FIRST / 2


def test_a_few_calls_say_nothing() -> None:
    brake = knows_the_usual(5)
    brake.look(12, 0.0, 1.0)  # all that it has heard is judged
    assert set(braked(brake, lambda _: 500, range(12, 30), calls=1)) == {FIRST}


def test_what_earlier_moves_still_cost_does_not_become_usual() -> None:
    """Else each time that the brake is released, calls would be allowed to take longer than before."""
    begun = [0.0] * 5

    def took_ms(pace: float) -> float:
        begun.append(pace)
        return 5 + 20 * max(0.0, max(begun[-6:]) - 0.3)

    assert max(braked(knows_the_usual(5), took_ms, range(10, 600))[100:]) < 0.45
