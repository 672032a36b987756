"""How fast moves begin while there are clients. Pure, and so with a clock of its own."""

from __future__ import annotations

from collections.abc import Callable
from statistics import mean

import pytest

from multiraft.cluster.pace import (
    FIRST,
    LEAST,
    ROOM_LEAST,
    SAVED_S,
    SLOWER_MAX,
    UNDER_WAY_S,
    Brake,
    Pace,
    pace_of_copies,
    pace_of_leaders,
)

ROUND_S = 0.2


def begun(pace: Pace, count: int, *, hosts: int = 5, late: bool = False, at: float = 0.0) -> list[int]:
    """How many of `count` moves begin in each round, one round after the other."""
    pace.look(at, hosts, 0, late=late)
    rounds: list[int] = []
    while sum(rounds) < count:
        at += ROUND_S
        rounds.append(min(count - sum(rounds), pace.look(at, hosts, count - sum(rounds), late=late)))
        pace.began(rounds[-1])
    return rounds


@pytest.mark.parametrize(("copies", "leaders"), [(60, 20), (500, 167)])
def test_moves_are_spread_over_the_time_that_they_may_take(copies: int, leaders: int) -> None:
    """Also on busy hosts: all copies are there after a minute, and a drained host leads nothing after ten
    seconds."""
    rounds = begun(pace_of_copies(), copies, late=True)
    assert 40 <= len(rounds) * ROUND_S <= 50
    assert max(rounds) <= 1 + copies / 45 * 2 * ROUND_S, "and never many at a time"
    rounds = begun(pace_of_leaders(), leaders, late=True)
    assert len(rounds) * ROUND_S <= 8
    assert max(rounds) <= 1 + leaders / 7 * 2 * ROUND_S


def test_a_few_moves_are_soon_over() -> None:
    assert len(begun(pace_of_copies(), 5)) * ROUND_S <= 5


def test_very_many_moves_get_faster_while_hosts_have_time() -> None:
    pace = pace_of_copies()
    assert len(begun(pace, 5000)) * ROUND_S < 180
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
    assert pace.look(0, 5, 0, late=False) == 0
    assert pace.look(1000, 5, 0, late=False) == int(1 + 5 * pace.least * SAVED_S)


def test_what_moved_while_there_were_no_clients_is_no_debt() -> None:
    pace = pace_of_leaders()
    pace.look(0, 5, 1000, late=False)
    pace.began(1000)
    assert sum(begun(pace, 10, at=1)) == 10
    assert len(begun(pace, 10, at=10)) * ROUND_S < 3


def test_one_host_and_a_slow_pace_still_get_somewhere() -> None:
    pace = Pace(within_s=1000, least=0.1, enough=0.1)
    assert sum(begun(pace, 10, hosts=0, late=True)) == 10
    assert pace.room == ROOM_LEAST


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
