"""Planted bugs of the planner, and of what it goes by: each has to be caught by a test, and not by luck."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from types import ModuleType

import pytest

from multiraft.cluster.model import table
from multiraft.cluster.planning import balance, layout, planner, presence, rounds
from tests.cluster.model import test_table
from tests.cluster.planning import paper, test_copysets, test_planner, test_presence

Bug = tuple[str, ModuleType, str, str, Callable[[], None]]

BUGS: list[Bug] = [
    (
        "what is on its way to a host does not count",
        rounds,
        "(self.arriving if row.leader else self.stuck).update(row.coming)",
        "self.stuck.update(() if row.leader else row.coming)",
        test_planner.test_a_host_gets_no_more_at_a_time_than_the_limit_and_nothing_while_it_is_not_ready,
    ),
    (
        "a host is filled up while it catches up",
        rounds,
        "return view.ready and ",
        "return ",
        test_planner.test_balance_waits_until_a_host_has_caught_up,
    ),
    (
        "the number of copies follows the hosts that are seen",
        rounds,
        "self.wanted = settings.copies\n",
        "self.wanted = min(settings.copies, sum(each.state is UP for each in hosts.values()))\n",
        test_planner.test_a_cluster_without_room_keeps_what_it_has,
    ),
    (
        "a move is worth nothing, and each plan undoes the one before",
        layout,
        "- part * middle - self.band)",
        "+ part * middle - self.band)",
        test_planner.test_every_plan_lowers_the_score,
    ),
    (
        "ranges move between copysets that are equally crowded",
        rounds,
        "if crowding(hosts, copyset) > crowd or any(",
        "if any(",
        test_copysets.test_crowded_ranges_rest_while_the_only_better_host_has_no_room,
    ),
    (
        "groups that nobody can change take the places of others",
        planner,
        "if row.leader:  # without",
        "if True:  # without",
        test_planner.test_groups_without_a_leader_hold_up_no_others,
    ),
    (
        "of more copies than wanted the best go",
        planner,
        "_, worst = min(",
        "_, worst = max(",
        test_planner.test_of_more_copies_than_wanted_the_most_crowded_go,
    ),
    (
        "balance parts small neighbours that were brought together",
        balance,
        " and group not in self.uniting",
        "",
        test_planner.test_neighbours_that_wait_to_unite_stay_together,
    ),
    (
        "leaders are handed to hosts that are drained",
        rounds,
        "return view.state is UP and not",
        "return not",
        test_planner.test_every_plan_lowers_the_score,
    ),
    (
        "copies without a vote are to lead",
        planner,
        "            and host not in row.learners\n",
        "",
        test_planner.test_who_has_no_vote_is_not_to_lead,
    ),
    (
        "the directory believes the planner how many may come to a host",
        table,
        "and self.arriving()[number] < settings.arriving_max",
        "",
        test_table.test_a_planner_can_exceed_no_limit_whatever_it_thinks,
    ),
    (
        "a planner that does not lead any more is obeyed",
        table,
        "row.target != tuple(seen)",
        "False",
        test_table.test_a_planner_that_saw_an_old_table_changes_nothing,
    ),
    (
        "a broken network is taken for dead hosts",
        presence,
        "([] if self.cut_off(table) else lost)",
        "lost",
        test_presence.test_when_more_than_a_third_of_the_machines_are_silent_nobody_is_gone,
    ),
    (
        "a host is gone because one link to it is broken",
        presence,
        "for number in (report.number, *report.hears):",
        "for number in (report.number,):",
        test_presence.test_who_is_heard_by_others_is_not_gone,
    ),
    (
        "a host that comes and goes is trusted each time alike",
        presence,
        "pause_after(self._breaks[number],",
        "pause_after(1,",
        test_presence.test_a_host_that_comes_and_goes_has_to_stay_longer_each_time_before_it_gets_more,
    ),
    (
        "a new planner begins before it knows who leads what",
        presence,
        "or now - since > settings.gone_after_s",
        "or True",
        test_presence.test_a_new_planner_waits_until_all_have_reported_or_are_silent,
    ),
]


@pytest.mark.slow
@pytest.mark.parametrize("bug", BUGS, ids=[bug[0] for bug in BUGS])
@pytest.mark.release
def test_it_is_caught(bug: Bug, monkeypatch: pytest.MonkeyPatch) -> None:
    _, module, right, wrong, catches = bug
    source = inspect.getsource(module)
    assert source.count(right) == 1, "the code has changed: plant the bug anew"
    planted = ModuleType(module.__name__)
    exec(compile(source.replace(right, wrong), module.__name__, "exec"), planted.__dict__)
    for name, users in (
        ("plan", (paper, test_planner, test_copysets)),
        ("Balance", (planner,)),
        ("Round", (planner,)),
        ("Measure", (rounds,)),
        ("Table", (test_table,)),
        ("Presence", (test_presence,)),
    ):
        for user in users if hasattr(planted, name) else ():
            monkeypatch.setattr(user, name, getattr(planted, name))
    with pytest.raises((AssertionError, KeyError)):
        catches()
