"""What state machines have taken: what follows from it for raft, and for those who waited."""

from __future__ import annotations

from collections.abc import Sequence

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.host_state import HostState
from multiraft.engine.liveness.attachments import Attachments
from multiraft.engine.liveness.steps import Steps
from multiraft.engine.membership.removal import Removals
from multiraft.engine.queues.apply_job import Work
from multiraft.engine.queues.results import Results
from multiraft.engine.snapshots.take import Snapshots
from multiraft.messages import Run
from multiraft.types import Index


class Applied:
    """What the applier tells about each group, in the order of its log."""

    def __init__(
        self,
        host: HostState,
        attachments: Attachments,
        steps: Steps,
        removals: Removals,
        results: Results,
        snapshots: Snapshots,
    ) -> None:
        self._attachments = attachments
        self._steps = steps
        self._removals = removals
        self._results = results
        self._snapshots = snapshots
        self._host = host
        self._written = host.tally.written
        self.entries = 0
        """Proposals of programs that were applied since the host was opened."""

    def applied(self, work: Work) -> None:
        """A group's machine has taken `work`: tell raft, and whoever waited."""
        group, proposals = work.group, work.group.proposals
        if work.last:
            # In log order: that an entry of a higher term was applied means something only once
            # all entries before it have been matched.
            start, fed = 0, iter(work.fed)
            at_once = self._fits_a_piece(group, work.fed, len(work.results))
            fresh = next(fed, None)
            for run in (*work.configured, *work.runs):
                if run.term != group.applied_term:
                    group.applied_term = run.term
                    if proposals.applied_term(run.term):
                        self._host.mark_dirty(group)
                if run.kind and run.origin == group.member_id:
                    proposals.changed(run, work.refused.get(run.last))
                elif work.frozen and run.origin == group.member_id:
                    proposals.put_back(run)
                elif work.frozen and proposals.carried_bytes and not run.kind:
                    proposals.carried(run)
                if fresh is not None and fresh.last == run.last:
                    if fresh.origin == group.member_id:
                        results = work.results[start : start + fresh.count]
                        proposals.applied(fresh, results, at_once=at_once)
                    elif proposals.carried_bytes:
                        proposals.carried(fresh)
                    start += fresh.count
                    fresh = next(fed, None)
            self._reached(group, work.last, work.weight, start)
        if work.capture is not None:
            self._snapshots.captured(work)
        if work.configured:
            if group.attached_term:
                self._attachments.check(group)  # one that is out of its group leads it no more
            if not group.raft.joint:
                proposals.completed()
            if group.meta.forced_at in [run.last for run in work.configured]:
                self._steps.stand(group)  # alone since that entry, so there is nothing to wait for
            # What the log had before a new generation began may even remove this member: forced.py.
            if group.member_id not in group.raft.progress and work.last >= group.meta.forced_at:
                self._removals.removed(group)
            self._steps.configured(group)

    def may_go_on(self, work: Work) -> bool:
        """Whether all that failed in `work` is the capture of a snapshot that nobody needs."""
        return self._snapshots.may_fail(work)

    def _fits_a_piece(self, group: Group, fed: Sequence[Run], results: int) -> bool:
        """Whether few enough results have somebody waiting here to be handed out at once."""
        piece, own = self._results.piece, group.member_id
        return results <= piece or sum([run.count for run in fed if run.origin == own]) <= piece

    def applied_runs(self, group: Group, runs: list[Run], results: Sequence[object]) -> None:
        """As `applied`, for runs of proposals and nothing else."""
        proposals = group.proposals
        at_once = len(results) <= 1 or self._fits_a_piece(group, runs, len(results))
        start = weight = 0
        for run in runs:
            weight += len(run.blob)
            if run.term != group.applied_term:
                group.applied_term = run.term
                if proposals.applied_term(run.term):
                    self._host.mark_dirty(group)
            if run.origin:
                end = start + run.last - run.first + 1
                if run.origin == group.member_id:
                    proposals.applied(run, results if len(runs) == 1 else results[start:end], at_once)
                elif proposals.carried_bytes:
                    proposals.carried(run)
                start = end
        self._reached(group, run.last, weight, start)

    def _reached(self, group: Group, index: Index, weight: int, entries: int) -> None:
        """The results of so many entries were handed out, or wait for their turn."""
        if entries and not group.untallied:
            self._written.append(group)
        group.untallied += entries
        group._proposals_applied += entries
        self.entries += entries
        if group.proposals.outcomes:
            self._results.groups[group] = None
        group.applied = index
        more = group.raft.applied_to(index, weight)
        if group.reads.applying:
            group.reads.applied(index)
        if group.tail is not None:
            group.tail.waiting.unpark_all()
        group.bytes_since_snapshot = weight = group.bytes_since_snapshot + weight
        if (
            index >= group.snapshot_index + group.snapshot_interval_entries
            or weight >= group.snapshot_interval_bytes
        ):
            self._snapshots.interval_ended(group)
        if (more or group.proposals.waiting_for_batch) and not group.dirty:
            self._host.mark_dirty(group)
