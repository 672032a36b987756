"""Bugs in second occurrences, transitions and sibling paths, for the simulators of the public API."""

from contextlib import contextmanager
from unittest.mock import patch

from multiraft.cluster.machine.machines import NOT_MINE, Guarded, pack
from multiraft.cluster.routing import verbs
from multiraft.engine.groups.waiters import ManyWaiter
from multiraft.engine.host.host import Host
from multiraft.engine.peers.sender import Sender
from multiraft.errors import OutcomeUnknown
from multiraft.transport.starts import KnownStarts
from tests.sim.calls import simulate_calls
from tests.sim.mutants import replaced
from tests.sim.tenants import simulate_tenants

MUTANTS = {}
"""By name: the bug, its simulator, and what the failure says."""


def planted(simulate, says):
    def register(bug):
        MUTANTS[bug.__name__] = contextmanager(bug), simulate, says

    return register


@planted(simulate_calls, "refused")
def a_refused_proposal_is_taken_when_it_is_resent():
    refuse = Sender.refuse

    def forget(self, group, to, sequence, reason):
        refuse(self, group, to, sequence, reason)
        if (taken := group.proposals._taken) and taken.get(to, 0) >= sequence:
            taken[to] = sequence - 1

    with replaced(Sender, "refuse", forget):
        yield


@planted(simulate_calls, "its caller was told")
def propose_many_takes_unknown_outcomes_for_refusals():
    fail = ManyWaiter.fail

    def as_refusal(self, error):
        fail(self, error)
        if isinstance(error, OutcomeUnknown):
            self._done = len(self._results)

    with replaced(ManyWaiter, "fail", as_refusal):
        yield


@planted(simulate_calls, "a second time")
def a_member_that_left_is_made_again():
    with replaced(Host, "_check_tombstones", lambda *_: None):
        yield


@planted(simulate_calls, "accepts an old copy")
def start_histories_are_not_compared():
    with replaced(KnownStarts, "refusal", lambda *_: None):
        yield


@planted(simulate_tenants, "dropped")
def a_dropped_range_acknowledges_propose_many():
    async def propose_many(group, arguments):
        key, data = arguments
        if verbs._is_elsewhere(group, key):
            return NOT_MINE
        results = await group.propose_many([pack(key, each) for each in data])
        return NOT_MINE if NOT_MINE in results else results

    with patch.dict(verbs.PROGRAM_VERBS, propose_many=propose_many):
        yield


@planted(simulate_tenants, "twice")
def receipts_stay_behind_in_a_split():
    split = Guarded.split

    def without_receipts(self, entry, right):
        split(self, entry, right)
        if right is not None:
            right.receipts.clear()

    with replaced(Guarded, "split", without_receipts):
        yield
