"""The order in which `recover force-new --all` forces groups."""

from multiraft.cli.recover import force_order
from multiraft.types import DIRECTORY


def group(id_, *, frozen=False, damaged=False):
    return {"id": id_, "frozen": frozen, "damaged": damaged}


def test_the_right_group_of_a_merge_waits_until_the_left_one_is_forced():
    assert force_order([group(DIRECTORY), group(1, frozen=True), group(2)]) == [[2], [1], [DIRECTORY]]


def test_damaged_groups_that_others_need_come_first():
    groups = [group(1, damaged=True), group(2, frozen=True, damaged=True), group(DIRECTORY, damaged=True)]
    assert force_order(groups) == [[DIRECTORY], [2], [1]]


def test_a_host_of_an_earlier_release_says_neither():
    assert force_order([{"id": 1}, {"id": 2}]) == [[1, 2]]
