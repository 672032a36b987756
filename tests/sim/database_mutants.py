"""Wrong variants of the commit protocol, which the simulated database must expose."""

import attrs
import trio

from multiraft.ranges import apply, commands, idempotency, replica
from multiraft.ranges.proposer import ID_AT, Proposer
from multiraft.ranges.receipts import Pending
from multiraft.ranges.transactions.locks import Footprint
from multiraft.ranges.transactions.recovery import Recovery
from tests.sim.fleet_database import BUSY

MUTANTS = {}
"""Each one with the arguments of `simulate_database` that expose it soonest."""
ANOMALIES = ("applied twice", "applied despite", "lost write", "not serializable", "unbalanced", "miscounted")


def planted(*workloads, symptoms=ANOMALIES, **changes):
    def register(plant):
        MUTANTS[plant] = symptoms, BUSY | {"workloads": workloads, "faults": (), "aim_every_s": 5} | changes
        return plant

    return register


def wrap(patch, owner, name, wrapper):
    real = getattr(owner, name)
    patch.setattr(owner, name, lambda *arguments, **options: wrapper(real, *arguments, **options))


@planted("batch")
def settle_leaves_no_tombstone(patch):
    wrap(patch, Pending, "add_receipt", lambda real, *arguments: arguments[-1] and real(*arguments))


@planted("batch")
def an_unknown_outcome_is_retried_without_settle(patch):
    async def find_out(_, entry, _unknown):
        return [[commands.BARRED, None]] * len(apply.requests_in(entry))

    patch.setattr(Proposer, "find_out", find_out)


@planted("append", "batch")
def expiry_does_not_raise_the_horizon(patch):
    wrap(patch, Pending, "raise_horizons", lambda real, pending, *_, **__: real(pending))


def _hand_over_without(patch, method):
    def hand_over(real, *arguments):
        with patch.context() as during:
            during.setattr(Pending, method, lambda *_: None)
            real(*arguments)

    wrap(patch, Pending, "hand_over", hand_over)


@planted("append", "batch", "count", aim_every_s=0.08)
def splits_and_merges_lose_receipts(patch):
    _hand_over_without(patch, "add_receipt")


@planted("batch", "count", aim_every_s=0.08)
def splits_and_merges_lose_locks(patch):
    _hand_over_without(patch, "add_lock")


@planted("batch", "read", "read")
def reads_do_not_wait_for_intents(patch):
    patch.setattr(Pending, "blocking_read", lambda *_: [])


@planted("batch")
def writes_do_not_wait_for_locks(patch):
    patch.setattr(Pending, "blocking_write", lambda *_: [])


@planted("transact", "append")
def prepare_takes_no_shared_locks(patch):
    def add_lock(real, pending, lock):
        points = {key: True for key, exclusive in lock.footprint.points.items() if exclusive}
        spans = [span for span in lock.footprint.spans if span[2]]
        real(pending, attrs.evolve(lock, footprint=Footprint(points, spans)))

    wrap(patch, Pending, "add_lock", add_lock)


@planted("transact", "append")
def scans_lock_no_spans(patch):
    def add_lock(real, pending, lock):
        real(pending, attrs.evolve(lock, footprint=Footprint(lock.footprint.points)))

    wrap(patch, Pending, "add_lock", add_lock)


@planted("batch", "append")
def the_commit_record_is_dropped_before_resolve(patch):
    async def write(real, proposer, entry, age):
        outcomes = await real(proposer, entry, age)
        if commands.code_of(outcomes[0]) is None and len(outcomes) > len(apply.requests_in(entry)):
            await proposer.repeatable(commands.WRITE, entry[2], 0, b"", [entry[ID_AT]], (), None, None)
            await trio.sleep(0.05)  # a slow coordinator, so that a waiter recovers its locks
        return outcomes

    wrap(patch, Proposer, "write", write)


@planted("batch")
def recovery_does_not_ask_the_home_range(patch):
    patch.setattr(Recovery, "recover", lambda self, _, id_, spans: self._proposer.resolve(id_, False, spans))


@planted("batch", symptoms=("no lock or commit record is left",))
def nobody_recovers_locks(patch):
    patch.setattr(Recovery, "start", lambda *_, **__: None)


@planted("transact")
def commits_do_not_validate(patch):
    patch.setattr(apply, "validate", lambda *_: None)


@planted("transfer", "audit")
def read_only_transactions_do_not_validate(patch):
    patch.setattr(replica, "validate", lambda *_, **__: None)


@planted("count")
def idempotency_keys_are_not_stored(patch):
    patch.setattr(idempotency, "remember", lambda *_: None)


@planted("pipeline")
def requests_overtake_a_blocked_one_of_their_pipeline(patch):
    patch.setitem(
        apply.KINDS, commands.WRITE, lambda *operands: apply.write(*operands[:-2], None, operands[-1])
    )
