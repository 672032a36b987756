"""What hosts may begin together, by what the others say: the decision alone, without hosts."""

from __future__ import annotations

import re
from typing import cast

import cbor2
import pytest

from multiraft.engine.environment import MemoryDeparted
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.members import predefined
from multiraft.engine.host.founding import Founding, Here, Plan, Told, judge
from multiraft.errors import ConfigError
from multiraft.messages import Hello
from multiraft.types import DIRECTORY, Member

A, B, C, D = "a:1", "b:1", "c:1", "d:1"


def plan(*addresses: str, **notes: str) -> Plan:
    return Plan(predefined([Member(place, each) for place, each in enumerate(addresses, 1)]), notes)


def told(given: Plan | None, here: dict[int, Here] | None = None, elsewhere: tuple[str, ...] = ()) -> Told:
    """As it comes over the network."""
    rows = [(group, h.generation, h.member, h.known) for group, h in (here or {}).items()]
    answer = Told.decode(cbor2.dumps([None if given is None else given.row(), rows, elsewhere]))
    assert answer is not None
    return answer


OURS = plan(A, B, C)
GENERATION = OURS.membership.generation()
READY = told(OURS)


def test_all_others_are_about_to_begin_the_same() -> None:
    verdict = judge(1, OURS, [7, 8], {B: READY, C: READY})
    assert not verdict.waits
    for membership, meta in verdict.begin.values():
        assert membership == OURS.membership
        assert (meta.member_id, meta.generation, meta.forgotten) == (1, GENERATION, "")
    assert list(verdict.begin) == [7, 8]


@pytest.mark.parametrize(
    ("answer", "reason"),
    [
        (None, "b:1 does not answer"),
        (told(None), "b:1 is not configured to bootstrap"),
        (told(plan(B)), "b:1 is configured with other hosts \\(b:1\\) than this one \\(a:1, b:1, c:1\\)"),
        (told(plan(A, B, D)), "other hosts"),
        (told(plan(A, B, C, D)), "other hosts"),
        (told(plan(B, A, C)), "other member ids"),
        (told(OURS, {7: Here(5, 0, False)}, (B, D)), "has the groups already, with members at b:1, d:1"),
    ],
)
def test_one_that_is_not_ready_or_has_something_else_keeps_all_from_it(
    answer: Told | None, reason: str
) -> None:
    """A majority would be enough to begin, and would not know what the third one has acknowledged."""
    verdict = judge(1, OURS, [7], {B: answer, C: READY})
    assert not verdict.begin
    assert re.search(reason, "; ".join(verdict.waits))


def test_why_a_host_is_none_of_ours_is_told_where_that_is_known() -> None:
    verdict = judge(1, OURS, [7], {B: None, C: READY}, {B: "b:1 is a host of cluster 'x'"})
    assert verdict.waits == ["b:1 is a host of cluster 'x'"]


def test_a_host_that_comes_later_takes_its_place() -> None:
    running = told(OURS, {7: Here(GENERATION, 1, False)})
    membership, meta = judge(1, OURS, [7], {B: running, C: READY}).begin[7]
    assert membership == OURS.membership
    assert (meta.member_id, meta.generation) == (1, GENERATION)
    assert judge(1, OURS, [7], {B: running, C: None}).waits == ["c:1 does not answer"], "it may have heard it"


@pytest.mark.parametrize(("generation", "member"), [(0, 1), (GENERATION, 3), (99, 2)])
def test_a_group_that_began_with_another_list_tells_its_member_all(generation: int, member: int) -> None:
    """An address was corrected meanwhile, or an earlier version made the group: the lists' ids may differ."""
    running = told(OURS, {7: Here(generation, member, False)})
    membership, meta = judge(1, OURS, [7], {B: running, C: running}).begin[7]
    assert membership is None, "a blank member votes by no configuration, and stands for nothing"
    assert (meta.member_id, meta.generation) == (member, generation)


def test_a_member_that_was_heard_from_another_folder_never_runs() -> None:
    """Whoever else does not answer: one witness is enough."""
    witness = told(OURS, {7: Here(GENERATION, 1, True)})
    _, meta = judge(1, OURS, [7], {B: None, C: witness}).begin[7]
    assert "c:1" in meta.forgotten


def test_hosts_at_two_generations_are_not_joined_to_either() -> None:
    here = [told(OURS, {7: Here(generation, 1, False)}) for generation in (5, 6)]
    verdict = judge(1, OURS, [7], dict(zip((B, C), here, strict=True)))
    assert "different generations" in verdict.waits[0]


def test_what_else_must_be_the_same() -> None:
    ours = plan(A, B, C, ranges="1")
    other = plan(A, B, C, ranges="2")
    assert judge(1, ours, [7], {B: told(other), C: told(ours)}).waits == [
        "b:1 is configured with other ranges"
    ]
    running = told(other, {7: Here(GENERATION, 1, True)})
    with pytest.raises(ConfigError, match="b:1, which has the groups already, has other ranges") as caught:
        judge(1, ours, [7], {B: running, C: told(ours)})
    assert caught.value.field == "ranges"


@pytest.mark.parametrize("body", [b"", b"\xff", *map(cbor2.dumps, (7, [1, 2], [[1], [], []]))])
def test_an_answer_that_makes_no_sense_is_none(body: bytes) -> None:
    assert Told.decode(body) is None


@pytest.mark.parametrize(
    ("here", "merged", "departed", "agrees"),
    [
        ((), (), 0, True),
        ((DIRECTORY,), (), 0, False),
        ((), (7,), 0, False),
        ((), (), 1, False),
        ((), (), 9, True),
    ],
)
def test_a_host_does_not_agree_to_begin_a_group_that_has_gone_on(
    here: tuple[int, ...], merged: tuple[int, ...], departed: int, agrees: bool
) -> None:
    """It has run since the first day. The two others lost their disks, and would be a majority."""
    gone = MemoryDeparted()
    gone.add((7, departed))
    founding = Founding(dict.fromkeys(here, cast("Group", None)), merged, gone)
    founding.plan, founding.own = OURS, 1
    answer = founding.respond(Hello("c", 2, 1, B), cbor2.dumps([7]))
    assert answer is not None
    assert bool(judge(2, OURS, [7], {A: Told.decode(answer), C: READY}).begin) is agrees
