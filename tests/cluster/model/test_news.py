"""Which changes of a group its leader reports to the table, and when."""

from __future__ import annotations

import attrs
import pytest

from multiraft.cluster.model.news import UNDER_WAY_S, News
from multiraft.cluster.model.table import GroupRow
from multiraft.types import KeyRange, Member, Role

A, B, C, D = (Member(number, f"host:{number}") for number in range(1, 5))
ROW = GroupRow(7, KeyRange(), (0, 5), (A, B, C), target=(1, 2, 4))
JOINED = GroupRow(7, KeyRange(), (0, 6), (A, B, C, attrs.evolve(D, role=Role.LEARNER)))
MOVED = GroupRow(7, KeyRange(), (0, 8), (A, B, D))


def waiting(news: News) -> list[GroupRow]:
    return [row for _, row in news.first(1 << 20)[1]]


def test_of_a_move_only_the_end_is_reported() -> None:
    news = News()
    assert not news.look(attrs.evolve(ROW, target=()), ROW, 0, moves=True)
    assert news.look(JOINED, ROW, 1, moves=True), "it has to be looked at again"
    assert not news
    assert news.look(MOVED, ROW, 2, moves=False)
    assert waiting(news) == [MOVED]


def test_a_move_that_is_stuck_is_reported() -> None:
    news = News()
    news.look(JOINED, ROW, 1, moves=True)
    news.look(JOINED, ROW, 1 + UNDER_WAY_S, moves=True)
    assert waiting(news) == [JOINED]


@pytest.mark.parametrize(
    "known",
    [attrs.evolve(JOINED, key_range=KeyRange(b"", b"m")), attrs.evolve(JOINED, stamp=(1, 6)), MOVED],
    ids=["divided", "forced", "a member has left"],
)
def test_what_would_lead_requests_astray_is_reported_at_once(known: GroupRow) -> None:
    news = News()
    news.look(known, ROW, 0, moves=True)
    assert waiting(news) == [known]


def test_what_changed_while_a_report_was_under_way_is_reported_again() -> None:
    news = News()
    news.look(JOINED, ROW, 0, moves=False)
    news.united(9, JOINED)
    told = news.first(1 << 20)
    news.look(MOVED, ROW, 1, moves=False)
    news.reported(*told)
    assert news.first(1 << 20) == ([], [(7, MOVED)])
