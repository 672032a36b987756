"""When a new data directory may take an address that the routing table knows. Pure."""

from itertools import product
from types import SimpleNamespace

import pytest

from multiraft.cluster.control.addresses import awaits_folder, awaits_lists
from multiraft.cluster.model.table import GroupRow, HostState, Table
from multiraft.types import KeyRange
from tests.cluster.control.test_decisions import members

NEW = 99


def table_with(listed):
    """Host ids are host numbers. The group with these members is not the first one."""
    table = Table()
    for number in range(1, 6):
        table.register(number, f"h{number}:1", "")
    table.report(GroupRow(1, KeyRange(b"", b"m"), (0, 1), members(1)))
    table.report(GroupRow(2, KeyRange(b"m"), (0, 1), listed))
    return table


@pytest.mark.parametrize("state", HostState)
@pytest.mark.parametrize("voters", [(2,), (1, 2), (1, 2, 3), (2, 3, 4), (1, 2, 3, 4), (3, 4, 5)])
def test_a_data_directory_keeps_its_place_while_a_majority_needs_it(voters, state):
    table = table_with(members(*voters, learners={1, 2, 3, 4, 5} - {*voters}))
    table.mark(2, state)
    for others in product(["up", "silent", NEW, 1], repeat=3):  # a number: another host answers there
        states = dict(enumerate(["up", "up", *others], 1))
        host = SimpleNamespace(
            address="h1:1",
            met=lambda at, states=states: found if (found := states[int(at[1])]) in (NEW, 1) else int(at[1]),
            is_silent=lambda at, states=states: states[int(at[1])] == "silent",
        )
        left = sum(states[each] == "up" for each in voters if each != 2)
        is_needed = 2 in voters and 2 * left <= len(voters) and state is not HostState.GONE
        assert bool(awaits_folder(host, table, NEW, "h2:1")) == is_needed, others
        assert awaits_folder(host, table, 2, "h2:1") is None


@pytest.mark.parametrize("moves", [1, 2])
@pytest.mark.parametrize("in_range", [False, True])
@pytest.mark.parametrize("in_directory", [False, True])
def test_an_address_that_was_left_is_free_once_no_group_lists_it(in_directory, in_range, moves):
    table = table_with(members(1, learners=[2] * in_range))
    directory = SimpleNamespace(members={each.id: each for each in members(1, learners=[2] * in_directory)})
    assert awaits_lists(directory, table, "h2:1") is None
    for number in range(moves):
        table.register(2, f"elsewhere{number}:1", "")
    assert bool(awaits_lists(directory, table, "h2:1")) == (in_directory or in_range)
