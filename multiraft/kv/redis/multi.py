"""MULTI and EXEC. Commands whose calls are all known in advance form a batch, and others a transaction."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import islice
from typing import TYPE_CHECKING, Final

import attrs
import trio

from multiraft.kv.reads import read_within
from multiraft.kv.redis import listing, pubsub, scripts
from multiraft.kv.redis.commands import COMMANDS
from multiraft.kv.redis.commands.plan import AnyPlan, Plan, same
from multiraft.kv.redis.commands.reply import NULL_ARRAY, Reply
from multiraft.kv.redis.databases import Selection
from multiraft.kv.redis.limits import (
    COMMAND_BYTES_MAX,
    COMMAND_WORDS_MAX,
    REPLY_BYTES_MAX,
    WORD_OVERHEAD_BYTES,
)
from multiraft.kv.redis.piecewise import run_by_range
from multiraft.kv.redis.wire import ReplyTooLarge, reply_bytes
from multiraft.kv.redis.words import Words, Wrong
from multiraft.kv.redis.workspace import Workspace, transact
from multiraft.kv.types import keys
from multiraft.ranges import Refused, Seen, TransactionTooLarge, WatchConflict

if TYPE_CHECKING:
    from multiraft.kv.redis.session import Session

QUEUED_MAX: Final = 10_000
_IN_TRANSACTION: Final = listing.HANDLERS | scripts.HANDLERS


@attrs.define
class Multi:
    """The commands since MULTI, with their names in upper case."""

    selection: Selection
    commands: list[Words] = attrs.Factory(list)
    size: int = 0
    word_count: int = 0
    failed: bool = False

    def add(self, words: Words) -> None:
        """Raises: Wrong."""
        if words[0] in {b"HELLO", b"SENTINEL"} or words[0] in pubsub.SUBSCRIBING:
            raise Wrong(f"ERR {words[0].decode()} is not possible in a transaction")
        size = self.size + sum(map(len, words)) + WORD_OVERHEAD_BYTES * len(words)
        if size > COMMAND_BYTES_MAX or self.word_count + len(words) > COMMAND_WORDS_MAX:
            raise Wrong(
                f"ERR a transaction is limited to {COMMAND_BYTES_MAX >> 20} MiB and {COMMAND_WORDS_MAX} words"
            )
        if len(self.commands) >= QUEUED_MAX:
            raise Wrong(f"ERR a transaction has {QUEUED_MAX} commands at most")
        self.commands.append(words)
        self.size = size
        self.word_count += len(words)


async def execute(session: Session, commands: Sequence[Words], versions: dict[bytes, int]) -> Reply:
    """`versions` has the results of `keys.watch`."""
    watched = [Seen.of(key, version) for key, version in versions.items()]
    now = session.server.db.now_ms()
    replies: dict[int, Reply] = {}
    steps: dict[int, AnyPlan | None] = {}
    for at, words in enumerate(commands):
        if words[0] in _IN_TRANSACTION:
            steps[at] = None
        elif words[0] in COMMANDS:
            try:
                steps[at] = COMMANDS[words[0]].make_plan(words[1:], now)
            except Wrong as wrong:
                replies[at] = Refused(str(wrong))
    plans = {at: step for at, step in steps.items() if isinstance(step, Plan)}
    try:
        if len(plans) == len(steps):
            replies |= await _run_plans(session, commands, plans, watched)
        else:
            replies |= await _run_transaction(session, commands, steps, watched, str(ReplyTooLarge()))
    except WatchConflict:
        return NULL_ARRAY
    # Only now, so that a subscriber who gets a message also sees the writes.
    for at, words in enumerate(commands):
        try:
            if words[0] in pubsub.HANDLERS:
                replies[at] = await pubsub.HANDLERS[words[0]](session, words, None)
            elif at not in replies:
                replies[at] = session.answer_locally(words)
        except Wrong as wrong:
            replies[at] = Refused(str(wrong))
    return [replies[at] for at in range(len(commands))]


async def _run_plans(
    session: Session, commands: Sequence[Words], plans: dict[int, Plan], watched: Sequence[Seen]
) -> dict[int, Reply]:
    """As one batch, or else one by one: some commands, such as HEXISTS, read much more than they reply."""
    try:
        return await run_batch(session, plans, watched)
    except TransactionTooLarge as error:
        if "the result exceeds" not in (too_large := str(error)) or all(
            each.shape is same for each in plans.values()
        ):
            raise
    return await _run_transaction(session, commands, plans, watched, too_large)


async def run_batch(session: Session, plans: dict[int, Plan], watched: Sequence[Seen]) -> dict[int, Reply]:
    server = session.server
    db, calls = server.db, [call for plan in plans.values() for call in plan.calls]
    if server.split_transactions and not watched:
        results = await run_by_range(db, calls)
    elif calls and not any(plan.write for plan in plans.values()):
        pool, space = server.memory.replies, session.large_reply
        try:
            results = [*await read_within(db, calls, pool, space, reply_bytes, watched)]
        finally:
            if not session.open or session.number not in server.sessions:  # no reply will be sent
                pool.release(space)
    else:
        results = await db.batch(calls or [(keys.version, each.key) for each in watched[:1]], watch=watched)
    remaining = iter(results)
    return {at: plan.reply([*islice(remaining, len(plan.calls))]) for at, plan in plans.items()}


async def _run_transaction(
    session: Session,
    commands: Sequence[Words],
    steps: Mapping[int, AnyPlan | None],
    watched: Sequence[Seen],
    too_large: str,
) -> dict[int, Reply]:
    async def run(tx: Workspace) -> dict[int, Reply]:
        replies, size = dict[int, Reply](), 0
        for at, step in steps.items():
            words = commands[at]
            try:
                if step is None:
                    replies[at] = await _IN_TRANSACTION[words[0]](session, words, tx)
                else:  # planned again, so that all commands and scripts count from this attempt's time
                    replies[at] = await COMMANDS[words[0]].make_plan(words[1:], tx.now_ms).run(tx)
            except Wrong as wrong:
                replies[at] = Refused(str(wrong))
            if (size := size + reply_bytes(replies[at])) > REPLY_BYTES_MAX:
                raise Wrong(f"ERR {too_large}")
            await trio.lowlevel.checkpoint()
        return replies

    names = [key for step in steps.values() if step for key in step.keys]
    return await transact(session, names, run, watched)
