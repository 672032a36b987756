"""Lets a leader's state machine replace proposals just before they are appended. Only the database does."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Final

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.guard import failure_in
from multiraft.errors import LogCompacted, ProposalDropped, StorageFull
from multiraft.messages import Run, run_of
from multiraft.types import Index

TAIL_BYTES: Final = 16 << 20


def evaluated(group: Group, run: Run) -> Run:
    """What the leader appends in place of `run`. If that fails, the caller must call `discard`.

    Raises:
        ProposalDropped, StorageFull: Nothing is to be appended.
    """
    hook, host = group.machine._leader_hook, group.host
    if hook is None:
        return run
    if host.overdue_ms:
        max_bytes = min(group.max_proposal_bytes, host.proposal_bytes_elsewhere)
        payloads = hook.send_back(run.payloads, host.overdue_ms, max_bytes)
        run = run_of(payloads, run.kind, run.first, run.term, run.origin, run.sequence)
    if group.restoring or not hook.wants(run.payloads):
        return run
    raft = group.raft
    try:
        payloads = hook.evaluate(
            run.payloads,
            raft.log.last_index + 1,
            raft.term,
            group.applied,
            min(group.max_proposal_bytes, host.proposal_bytes_elsewhere),
            partial(_tail, group),
        )
    except Exception as error:
        host.call_soon(partial(host.stop_group, group, failure_in(group.id, "evaluate", error)))
        raise ProposalDropped(f"the leader's replica has failed: {error}") from error
    logged = run_of(payloads, run.kind, run.first, run.term, run.origin, run.sequence)
    if host.proposal_credit is not None and logged.size > run.size:
        full = host.charge_disk(logged.size - run.size)
        if full is not None and not group.makes_room(run.payloads):
            raise StorageFull(full)
    return logged


def discard(group: Group) -> None:
    if group.machine._leader_hook is not None:
        group.machine._leader_hook.discard()


def _tail(group: Group, first: Index) -> Iterator[tuple[Index, bytes]]:
    log = group.raft.log
    try:
        runs = log.runs(first, log.last_index, TAIL_BYTES)
    except LogCompacted:
        return
    for run in runs:
        if run.origin and not run.kind:
            yield from enumerate(run.payloads, run.first)
