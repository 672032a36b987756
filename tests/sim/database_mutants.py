"""Wrong variants of the commit protocol, which the simulated database must expose."""

from functools import partial

import trio

from multiraft.errors import OutcomeUnknown
from multiraft.ranges.backup import cut, pins
from multiraft.ranges.backup.chain import Chain
from multiraft.ranges.machine import apply, execution, idempotency
from multiraft.ranges.machine.machine import RangeMachine
from multiraft.ranges.machine.receipts import Pending
from multiraft.ranges.model.commands import (
    Prepare,
    Write,
)
from multiraft.ranges.model.locks import Footprint
from multiraft.ranges.model.outcomes import BARRED, BARRED_EARLIER, FORGOTTEN
from multiraft.ranges.requests import proposer, queue, replica
from multiraft.ranges.requests.proposer import Proposer
from multiraft.ranges.requests.recovery import Recovery
from multiraft.ranges.transactions.attempt import Attempt
from multiraft.ranges.transactions.convoy import Round
from multiraft.ranges.transactions.rider import Rider
from tests.sim import database_scenes as scenes
from tests.sim.database_scenes import merge, nothing, recovery, split

SCRIPTED = []
"""A rule of docs/spec/Commit.cfg, a bug that breaks it, and the scene that shows that."""
RANDOM = {}
"""Bugs that test the checks of the random runs, with workloads that expose them in almost any seed."""


def without(rule, scene, **options):
    def register(plant):
        SCRIPTED.append((rule, plant, partial(scene, **options)))
        return plant

    return register


def found_by(*workloads):
    def register(plant):
        RANDOM[plant] = workloads
        return plant

    return register


def wrap(patch, owner, name, wrapper):
    real = getattr(owner, name)
    patch.setattr(owner, name, lambda *arguments, **options: wrapper(real, *arguments, **options))


def _skip_in_hand_over(patch, method):
    def hand_over(real, *arguments):
        with patch.context() as during:
            during.setattr(Pending, method, lambda *_: None)
            real(*arguments)

    wrap(patch, Pending, "hand_over", hand_over)


def _resend(patch, kind):
    async def propose(real, self, entry, age=None):
        try:
            return await real(self, entry, age)
        except OutcomeUnknown:
            if type(entry) is not kind:
                raise
            return await real(self, entry, age)

    wrap(patch, Proposer, "propose", propose)


# --- exactly once ---------------------------------------------------------------------------------


@without("Tombstone", scenes.commit_arrives_after_its_retry)
def settle_leaves_no_tombstone(patch):
    wrap(patch, Pending, "add_receipt", lambda real, *arguments: arguments[-1] and real(*arguments))


@without("CommitOnce", scenes.commit_arrives_after_its_retry)
def a_commit_is_resent(patch):
    _resend(patch, Write)


@without("PrepareOnce", scenes.prepare_arrives_after_resolve)
def a_prepare_is_resent(patch):
    _resend(patch, Prepare)


@found_by("batch")
def an_unknown_outcome_is_retried_without_settle(patch):
    async def find_out(_, entry, _unknown):
        return [[BARRED, None]] * len(entry.requests)

    patch.setattr(Proposer, "find_out", find_out)


@without("Horizon", scenes.commit_arrives_after_its_retry, after_expiry=nothing)
def expired_ids_are_admitted(patch):
    patch.setattr(Pending, "admits", lambda pending, id_: id_ not in pending.receipts)


@without("Doubt", scenes.receipt_expires_before_settle)
def an_expired_receipt_means_not_applied(patch):
    async def settle(real, *arguments):
        verdict, outcomes = await real(*arguments)
        return BARRED_EARLIER if verdict == FORGOTTEN else verdict, outcomes

    wrap(patch, Proposer, "settle", settle)


@without("SplitHorizon", scenes.commit_arrives_after_its_retry, after_expiry=split)
@without("MergeHorizon", scenes.commit_arrives_after_its_retry, after_expiry=merge)
def the_horizon_is_lost(patch):
    _skip_in_hand_over(patch, "raise_horizons")


@without("SplitReceipts", scenes.reply_is_lost, meanwhile=split)
@without("SplitReceipts", scenes.reply_is_lost, meanwhile=merge)
def receipts_are_lost(patch):
    _skip_in_hand_over(patch, "add_receipt")


@without("OwnerDrops", scenes.reply_is_lost, meanwhile=recovery)
def recovery_drops_the_receipt(patch):
    patch.setattr(Pending, "close", Pending.drop)


@found_by("count")
@without("TokenAtCommit", scenes.repeat_overtakes_the_request)
def idempotency_keys_are_not_checked(patch):
    patch.setattr(idempotency, "check_unused", lambda *_: None)


# --- recovery -------------------------------------------------------------------------------------


@without("AskHome", scenes.coordinator_stalls_before_commit)
def recovery_does_not_ask_the_home_range(patch):
    patch.setattr(Recovery, "recover", lambda self, _, id_, spans: self._proposer.resolve(id_, False, spans))


@without("KeepRecord", scenes.coordinator_stalls_before_resolve)
def the_commit_record_is_dropped_before_resolve(patch):
    async def release(real, attempt):
        attempt._proposer.drop_later(attempt.anchor, attempt.id, is_record=True)
        await real(attempt)

    wrap(patch, Attempt, "_release", release)


@without("KeepRecord", scenes.coordinator_stalls_before_resolve)
def commit_records_expire(patch):
    wrap(patch, Pending, "expire", lambda real, pending, id_: (pending.close(id_), real(pending, id_)))


@without("ByKey", scenes.range_splits_before_resolve)
def resolve_ignores_a_split(patch):
    patch.setattr(proposer, "outside", lambda *_: [])


@without("Recover", scenes.coordinator_crashes)
def locks_are_not_recovered(patch):
    patch.setattr(Recovery, "start", lambda *_, **__: None)


@without("Wound", scenes.write_skew)
def older_transactions_wait_for_younger_ones(patch):
    patch.setattr(queue, "WOUND_S", queue.ABORT_S)


@without("Wound", scenes.write_skew)
def younger_transactions_abort_older_ones(patch):
    patch.setattr(queue, "ABORT_S", queue.WOUND_S)


@without("GrowingLimit", scenes.slow_transaction_among_writers)  # not in the model
def every_attempt_has_the_same_time_limit(patch):
    patch.setattr(queue, "ABORT_S_MAX", queue.ABORT_S)


# --- isolation ------------------------------------------------------------------------------------


@without("SplitLocks", scenes.write_skew, meanwhile=split)
@without("SplitLocks", scenes.write_skew, meanwhile=merge, scan=True)
def locks_are_lost(patch):
    _skip_in_hand_over(patch, "add_lock")


@without("MergeMarks", scenes.scanned_key_changes, value=b"new", meanwhile=merge)
def a_merge_keeps_the_left_mark(patch):
    def merged(real, left, entry, right):
        right._ahead = -right.seen
        real(left, entry, right)

    wrap(patch, RangeMachine, "merge", merged)


@without("SharedLocks", scenes.locking_readers_overlap, scan=False)  # not in the model
def locking_reads_are_always_exclusive(patch):
    async def lock(real, attempt, locks):
        attempt.shared = False
        await real(attempt, locks)

    wrap(patch, Attempt, "lock", lock)


@without("ReadLocks", scenes.locking_readers_overlap, scan=False)
@without("ReadLocks", scenes.write_skew)
def prepare_takes_no_shared_locks(patch):
    def add_lock(real, pending, lock):
        points = {key: True for key, exclusive in lock.footprint.points.items() if exclusive}
        real(pending, lock.holding(Footprint(points, lock.footprint.spans), lock.intents))

    wrap(patch, Pending, "add_lock", add_lock)


@without("GapLocks", scenes.locking_readers_overlap, scan=True)
@without("GapLocks", scenes.write_skew, scan=True)
def scans_lock_no_spans(patch):
    def add_lock(real, pending, lock):
        real(pending, lock.holding(Footprint(lock.footprint.points), lock.intents))

    wrap(patch, Pending, "add_lock", add_lock)


@without("Count", scenes.scanned_key_changes, value=b"")
def validation_does_not_count_keys(patch):
    def is_unchanged(keys, start, end, mark, _count):
        return all(head.version <= mark for _, head in keys.heads(start, end))

    patch.setattr(execution, "_is_unchanged", is_unchanged)


@without("WritesWait", scenes.write_skew)
def writes_do_not_wait_for_locks(patch):
    patch.setattr(Pending, "blocking_write", lambda *_: [])


@found_by("batch", "read", "read")
@without("ReadsWait", scenes.coordinator_stalls_before_resolve)
def reads_do_not_wait_for_intents(patch):
    patch.setattr(Pending, "blocking_read", lambda *_: [])


@without("CheckWaits", scenes.audit_spans_a_commit)
def validation_does_not_wait_for_intents(patch):
    wrap(patch, replica, "footprint_of", lambda real, calls, _checks, functions: real(calls, (), functions))


@without("Deleted", scenes.item_evades_an_audit)
def validation_ignores_deletions(patch):
    wrap(patch, replica, "validate", lambda real, *arguments, **_: real(*arguments))


@found_by("transact")
def commits_do_not_validate(patch):
    patch.setattr(apply, "validate", lambda *_: None)


@found_by("transfer", "audit")
def read_only_transactions_do_not_validate(patch):
    patch.setattr(replica, "validate", lambda *_, **__: None)


@without("PipelineOrder", scenes.pipeline_meets_a_lock)  # not in the model
def requests_overtake_a_blocked_one_of_their_pipeline(patch):
    wrap(patch, Proposer, "write_entry", lambda real, *arguments, **options: real(*arguments[:6], **options))


@found_by("crowd")
def a_rider_misses_the_writes_before_it(patch):
    patch.setattr(
        Round,
        "value",
        lambda round_, key: getattr(round_._replica(key) and round_._replica(key).load(key), "value", None),
    )


@found_by("crowd")
def a_rider_returns_before_the_commit(patch):
    async def arrive(real, rider):
        with trio.move_on_after(0):
            await real(rider)

    wrap(patch, Rider, "_arrive", arrive)


# --- backups --------------------------------------------------------------------------------------


@without("CheckWaits", scenes.backup_between_commit_and_resolve)
def a_backup_ignores_intents(patch):
    patch.setattr(pins, "has_intents", lambda _: False)


@without("Recheck", scenes.writes_between_the_pins_of_two_hosts)
def a_backup_does_not_compare_marks(patch):
    wrap(patch, cut, "is_cut", lambda real, earlier, found: earlier and real(found, found))


@without("WholeRound", scenes.writes_between_the_pins_of_two_hosts)
def a_backup_checks_only_what_it_has_pinned_again(patch):
    async def find(self, id_, _):
        first, second, third = [await self._round(self._addresses(), id_, n, 0, 1) for n in (1, 2, 3)]
        assert all(b in (a, c) for a, b, c in zip(first, second, third, strict=True))
        return 2, second

    async def keep_second_pins(real, self, backup, number, *rest):
        return await real(self, pins.Pinned() if number == 3 else backup, number, *rest)

    patch.setattr(cut.Backups, "_cut", find)
    wrap(patch, pins.Pins, "_pin", keep_second_pins)


@without("ListKeys", scenes.increment_after_a_merge_and_a_deletion)
def an_increment_has_no_deletions(patch):
    wrap(
        patch, Chain, "difference", lambda real, *args: (each for each in real(*args) if each[1] is not None)
    )


@without("MergeMarks", scenes.increment_after_a_merge_and_a_deletion)
def a_merge_sets_marks_back_below_a_base(patch):
    def keep_marks(real, self, *arguments):
        ahead = self._ahead
        real(self, *arguments)
        self._ahead = ahead

    wrap(patch, RangeMachine, "merge", keep_marks)
