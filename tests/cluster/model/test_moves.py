"""What a group's leader changes for its target, and who votes on the table. Pure."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from multiraft.cluster.model.moves import Step, directory_step, next_step
from multiraft.types import Member, Role

VOTER, LEARNER = Role.VOTER, Role.LEARNER


def members(*roles: Role) -> list[Member]:
    """Member 1 on host 1, and so on."""
    return [Member(number, f"h{number}:1", role) for number, role in enumerate(roles, 1)]


def places(given: list[Member]) -> dict[int, int]:
    return {each.id: each.id for each in given}


def test_new_copies_vote_and_old_ones_go_in_one_change() -> None:
    four = members(VOTER, VOTER, VOTER, LEARNER)
    assert next_step(four, places(four), [2, 3, 4], {1, 2, 3, 4}) == Step(promote=(4,), remove=(1,))
    assert next_step(four[:3], places(four), [2, 3, 4], {1, 2, 3}) == "host 4 has no replica yet"
    assert next_step(four, places(four), [2, 3, 4], {1, 2, 3}) == "the replica on host 4 has not caught up"


def test_no_voter_goes_unless_the_others_have_a_majority_that_is_heard() -> None:
    three = members(VOTER, VOTER, VOTER)
    assert next_step(three, places(three), [2], {1, 3}) == "no majority of 1 voter is reachable"
    assert next_step(three, places(three), [2], {1, 2}) == Step(remove=(1, 3))
    dead_goes = members(VOTER, VOTER, VOTER, LEARNER)
    assert next_step(dead_goes, places(dead_goes), [1, 2, 4], {1, 2, 4}) == Step(promote=(4,), remove=(3,))


def test_of_two_hosts_one_has_no_vote() -> None:
    three = members(VOTER, VOTER, VOTER)
    assert next_step(three, places(three), [1, 2], {1, 2, 3}) == Step(demote=(2,), remove=(3,))
    assert next_step(members(VOTER, LEARNER), {1: 1, 2: 2}, [1, 2], set()) is None


def test_a_learner_takes_the_vote_of_a_host_that_is_gone() -> None:
    four, target = members(VOTER, VOTER, VOTER, LEARNER), [1, 2, 3, 4]
    assert next_step(four, places(four), target, {1, 3, 4}) is None, "silence is not enough"
    assert next_step(four, places(four), target, {1, 3, 4}, {2}) == Step(promote=(4,), demote=(2,))
    assert next_step(four, places(four), target, {1, 3}, {2}) == "the replica on host 4 has not caught up"
    assert next_step(four, places(four), target, {1, 3}, {2, 4}) is None


@given(
    st.lists(st.sampled_from([VOTER, LEARNER]), min_size=1, max_size=7),
    st.lists(st.integers(1, 8), min_size=1, max_size=7, unique=True),
    st.sets(st.integers(1, 7)),
    st.sets(st.integers(1, 7)),
)
def test_whatever_is_changed_leaves_an_odd_number_of_voters_and_a_majority(
    roles: list[Role], target: list[int], ready: set[int], gone: set[int]
) -> None:
    present = members(*roles)
    step = next_step(present, places(present), target, ready, gone)
    if isinstance(step, Step):
        voters = {each.id for each in present if each.role is VOTER}
        after = (voters | {*step.promote}) - {*step.demote, *step.remove}
        left = {each.id for each in present} - {*step.remove}
        assert left == {*target}
        assert len(after) % 2 == 1
        assert len(after & ready) > len(after) // 2
        assert {*step.promote} <= ready
        # And then it is done.
        now = [Member(id_, f"h{id_}:1", VOTER if id_ in after else LEARNER) for id_ in sorted(left)]
        assert next_step(now, places(now), target, ready, gone) is None


def test_three_of_three_hosts_vote_on_the_table_and_five_of_five() -> None:
    assert directory_step(members(VOTER, LEARNER), {1, 2}, set()) is None
    assert directory_step(members(VOTER, LEARNER, LEARNER), {1, 2}, set()) is None
    assert directory_step(members(VOTER, LEARNER, LEARNER), {1, 2, 3}, set()) == Step(promote=(2, 3))
    four = members(VOTER, VOTER, VOTER, LEARNER)
    assert directory_step(four, {1, 2, 3, 4}, set()) is None
    six = members(VOTER, VOTER, VOTER, LEARNER, LEARNER, LEARNER)
    assert directory_step(six, {1, 2, 3, 4, 5, 6}, set()) == Step(promote=(4, 5))


def test_a_silent_voter_of_the_table_is_replaced() -> None:
    four = members(VOTER, VOTER, VOTER, LEARNER)
    assert directory_step(four, {1, 2, 4}, {3}) == Step(promote=(4,), demote=(3,))
    assert directory_step(four, {1, 2}, {3, 4}) is None


def test_a_host_that_is_drained_votes_on_the_table_no_more() -> None:
    four = members(VOTER, VOTER, VOTER, LEARNER)
    assert directory_step(four, {1, 2, 3, 4}, set(), {2}, 1) == Step(promote=(4,), demote=(2,))
    three = members(VOTER, VOTER, VOTER)
    assert directory_step(three, {1, 2, 3}, set(), {2}, 1) == Step(demote=(2, 3)), "two would be one too many"
    assert directory_step(three, {1, 2, 3}, set(), {2}, 3) == Step(demote=(2, 1)), "the leader goes on"
    assert directory_step(members(VOTER), {1}, set(), {1}, 1) is None, "there is no other"


@given(
    st.lists(st.sampled_from([VOTER, LEARNER]), min_size=1, max_size=9),
    st.sets(st.integers(1, 9)),
    st.sets(st.integers(1, 9)),
    st.sets(st.integers(1, 9)),
)
def test_the_voters_of_the_table_keep_a_majority_that_is_heard(
    roles: list[Role], ready: set[int], silent: set[int], leaving: set[int]
) -> None:
    present = members(*roles)
    step = directory_step(present, ready - silent, silent, leaving)
    if step is not None:
        voters = {each.id for each in present if each.role is VOTER}
        after = (voters | {*step.promote}) - {*step.demote}
        assert len(after & ready - silent) > len(after) // 2
        assert len(after) % 2 == 1 or len(after) == len(voters)


def test_a_learner_that_is_to_go_does_not_wait_for_better_voters() -> None:
    five, target, zones = members(VOTER, VOTER, VOTER, LEARNER, LEARNER), [1, 2, 3, 5], " AABBC"

    def step(ready: set[int]) -> Step | str | None:
        return next_step(
            five, places(five), target, ready, set(), lambda on: -len({zones[each] for each in on})
        )

    assert step({1, 2, 3, 5}) == Step(promote=(5,), demote=(2,), remove=(4,))
    assert step({1, 2, 3}) == Step(remove=(4,))
    assert step({1}) == "the replica on host 5 has not caught up"


def test_a_learner_that_is_gone_gets_no_vote_wherever_it_stands() -> None:
    four = members(VOTER, VOTER, VOTER, LEARNER)
    assert next_step(four, places(four), [1, 2, 3, 4], {1, 2}, {3, 4}, lambda on: 4 not in on) is None
