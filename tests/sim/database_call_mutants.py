"""Small bugs in the public calls: on a sibling path, during a transition, or at a second occurrence."""

import inspect
import textwrap

from multiraft.ranges.backup.cut import Cuts
from multiraft.ranges.everyday.bulk import Bulk
from multiraft.ranges.everyday.lock import Lock
from multiraft.ranges.machine import apply
from multiraft.ranges.machine.keyspace import Keyspace
from multiraft.ranges.machine.machine import RangeMachine
from multiraft.ranges.pipeline import Pipeline
from multiraft.ranges.reads import gets, scans
from multiraft.ranges.requests.replica import Replicas
from multiraft.ranges.transactions.coordinator import Coordinator
from tests.sim.database_census import CENSUS
from tests.sim.database_tables import TABLES

PLANTED = {}
"""Each bug, with the workloads that expose it."""


def planted(workloads):
    def register(plant):
        PLANTED[plant] = workloads
        return plant

    return register


def rewrite(patch, function, right, wrong):
    function, made = inspect.unwrap(function), {}
    source = "from __future__ import annotations\n" + textwrap.dedent(inspect.getsource(function))
    assert source.count(right) == 1
    exec(source.replace(right, wrong), function.__globals__, made)
    patch.setattr(function, "__code__", inspect.unwrap(made[function.__name__]).__code__)


# --- during a transition --------------------------------------------------------------------------


@planted(TABLES)
def a_snapshot_of_one_range_ignores_a_commit_in_progress(patch):
    right = "is_cut(pins if span and len(pins) == 1 else earlier, pins)"
    rewrite(patch, Cuts._cut, right, "((span and len(pins) == 1) or is_cut(earlier, pins))")


@planted(TABLES)
def gets_ignore_a_commit_in_progress(patch):
    rewrite(patch, gets._read_gets, "keys.is_locked(key)", "False")


@planted(TABLES)
def a_page_in_place_ignores_a_commit_in_progress(patch):
    rewrite(patch, scans._page_in_place, "raise Rejected(BLOCKED)", "pass")


@planted(CENSUS)
def a_count_ignores_a_commit_in_progress(patch):
    rewrite(patch, Replicas.catch_up, "if ids :=", "if ids := set() and")


@planted(TABLES)
def a_split_forgets_that_a_watched_key_came_and_went(patch):
    rewrite(patch, RangeMachine.split, "deletions.copy(keys.state, self.group, right.group)", "pass")


@planted(CENSUS)
def a_merge_trusts_a_count_that_a_split_has_left_open(patch):
    rewrite(patch, RangeMachine.merge, "keys.counted and other.counted", "keys.counted")


# --- the second occurrence ------------------------------------------------------------------------


@planted(TABLES)
def a_repeat_fails_because_the_first_request_has_succeeded(patch):
    right = "except Exception:\n"
    rewrite(patch, Coordinator._repeat, right, right + "            token = None\n")


@planted(TABLES)
def a_refused_insert_succeeds_when_it_is_repeated(patch):
    right = "if token is not None:\n        idempotency.remember"
    rewrite(patch, apply._commit, right, right.replace("None", "None and (effects or puts)"))


@planted(("lock",))
def a_lost_lock_releases_that_of_the_next_holder(patch):
    rewrite(patch, Lock._release, "[self.seen]", "[]")


@planted(("lock",))
def a_slow_holder_takes_the_token_of_the_next_one(patch):
    rewrite(patch, Lock._read_fence, "holder != self._holder", "holder is None")


# --- a sibling path -------------------------------------------------------------------------------


@planted(CENSUS)
def a_deleted_span_goes_on_behind_its_next_key(patch):
    rewrite(patch, Keyspace.delete_first, "end = row[KEY_AT:]", 'end = row[KEY_AT:] + b"!"')


@planted(TABLES)
def a_pipeline_ignores_the_idempotency_key_of_several_puts(patch):
    rewrite(patch, Pipeline.put_many, "key is not None", "key is not None and len(calls) == 1")


@planted(CENSUS)
def a_partial_bulk_write_reports_a_definite_error(patch):
    rewrite(patch, Bulk._partly, "not self._has_written or", "True or")
