"""Checks that transactions on append-only lists are strictly serializable.

Appended values are unique, so the final lists give the order of each key's writes. The history is strictly
serializable if its dependencies, together with the real-time order, have no cycle (Kingsbury and Alvaro,
"Elle", VLDB 2020).
"""

from bisect import bisect_left
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise
from math import inf

import attrs

from multiraft.testing.simulator.world import Violation
from tests.sim.linearizability import Outcome


@attrs.define(eq=False)
class ListTransaction:
    """Reads some lists, and then appends `value` to those in `writes`."""

    value: bytes
    writes: list
    called: float
    returned: float = inf
    outcome: Outcome = Outcome.UNKNOWN
    reads: dict = attrs.Factory(dict)
    after: list = attrs.field(factory=list, repr=False)
    """Earlier requests of its pipeline that share a key with it."""


def check_lists(history, final):
    """`final` maps each key to its list. Raises: Violation."""
    writers = {each.value: each for each in history}
    graph = TopologicalSorter()
    for key, values in final.items():
        if len(set(values)) < len(values):
            raise Violation(f"applied twice: {key} has {values}")
        for earlier, later in pairwise(values):
            graph.add(writers[later], writers[earlier])
    # Return times are nodes too, which keeps the number of real-time edges linear.
    times = sorted({each.returned for each in history})
    for earlier, later in pairwise(times):
        graph.add(later, earlier)
    for each in history:
        _check_atomic(each, final)
        graph.add(each.returned, each)
        if before := bisect_left(times, each.called):
            graph.add(each, times[before - 1])
        if each.outcome is Outcome.DONE:
            graph.add(each, *(other for other in each.after if other.outcome is Outcome.DONE))
        for key, seen in each.reads.items():
            values = final.get(key, [])
            if values[: len(seen)] != seen:
                raise Violation(f"lost write: {each.value} read {seen} at {key}, which ends as {values}")
            if seen:
                graph.add(each, writers[seen[-1]])
            if len(seen) < len(values) and values[len(seen)] != each.value:
                graph.add(writers[values[len(seen)]], each)
    try:
        graph.prepare()
    except CycleError as error:
        cycle = [each for each in error.args[1] if isinstance(each, ListTransaction)]
        raise Violation(f"not serializable: {cycle}") from None


def _check_atomic(transaction, final):
    applied = [key for key in transaction.writes if transaction.value in final.get(key, ())]
    if applied and transaction.outcome is Outcome.FAILED:
        raise Violation(f"applied despite an error: {transaction}")
    if applied != transaction.writes and (applied or transaction.outcome is Outcome.DONE):
        raise Violation(f"lost write: only {applied} of {transaction}")
