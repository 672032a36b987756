"""Checks what a state machine has to do, and tells its author what is wrong.

Every text names the method, and what to do instead. Whoever stops the group adds its id. A machine that is
right pays next to nothing: one look at what `apply` returned.
"""

from __future__ import annotations

import inspect
from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import chain

from multiraft import counts
from multiraft.engine.groups.guard import PromiseBroken as PromiseBroken
from multiraft.engine.groups.guard import caught, shown
from multiraft.interfaces import StateMachine
from multiraft.types import Index

CALLED = ("apply", "restore", "sync", "discard", "check_split", "split", "check_merge", "merge")
METHODS = (*CALLED, "query", "snapshot")
DURABLE = ("applied_index", "sync", "discard")

LAZY = (
    "snapshot has a `yield` in it, so that nothing is captured when it is called: it would run "
    "later, while apply continues. Return a list of bytes, or chunks made from a copy of the state"
)


class Unmade(StateMachine):
    """Stands in for the machine of a stopped group whose factory raised."""

    shares_store = False
    snapshot_on_demand = True
    """The real one may be durable, and removal takes more care then."""


def inner(machine: StateMachine) -> StateMachine:
    """The program's own machine, where another one stands before it."""
    return getattr(machine, "__wrapped__", machine)


def has_store(machine: StateMachine) -> bool:
    """Whether anything shows that its state is not just in memory."""
    own = inner(machine)
    is_plain = all(getattr(type(own), name) is getattr(StateMachine, name) for name in DURABLE)
    return own.blocking or own.snapshot_on_demand or not is_plain or "applied_index" in vars(own)


def may_be_durable(machine: StateMachine) -> bool:
    """Whether a restart may go on from its state, instead of from a snapshot and the log."""
    own = inner(machine)
    has_index = type(own).applied_index is not StateMachine.applied_index or "applied_index" in vars(own)
    return has_index or own.snapshot_on_demand


def hook_of(request: object) -> str:
    """The hook that answers a query. The cluster asks for others than `query` with types of its own."""
    return getattr(type(request), "multiraft_hook", "query")


def objection(kind: type[StateMachine]) -> str | None:
    """Why machines of this class can never work; None: nothing that can be seen from outside."""
    return _objection(kind)  # type: ignore[arg-type]  # mypy takes the hash of its objects for that of the class


@lru_cache(maxsize=256)
def _objection(kind: type[StateMachine]) -> str | None:
    for name in METHODS:
        method = getattr(kind, name)
        if inspect.iscoroutinefunction(method) or inspect.isasyncgenfunction(method):
            return (
                f"{name} is async, and would never run: the methods of a state machine are plain functions. "
                "Set `blocking = True` if they wait for a disk"
            )
    for name in CALLED:
        if inspect.isgeneratorfunction(getattr(kind, name)):
            return f"{name} has a `yield` in it, so that calling it does nothing: take that out"
    return None


def misgiving(machine: StateMachine) -> str | None:
    """What will stop its group once the log is to be cut: thousands of entries later, on all hosts at once.

    None: nothing that can be seen from outside.
    """
    # Not the method of its class: a machine may stand before another, and pass on what that one has.
    return _misgiving(getattr(inner(machine).snapshot, "__func__", None))


@lru_cache(maxsize=256)
def _misgiving(snapshot: object) -> str | None:
    if snapshot is StateMachine.snapshot:
        return (
            "its state machine has no snapshot method, so the group will stop when the log is compacted: "
            "implement snapshot and restore"
        )
    return LAZY if inspect.isgeneratorfunction(snapshot) else None


def results_of(results: object, count: int) -> Sequence[object]:
    """What `apply` returned for `count` entries. Raises: PromiseBroken."""
    wanted = f"return a list with one result for each entry, here {count}, such as [None] * len(entries)"
    if not isinstance(results, Sequence) or isinstance(results, (str, bytes, bytearray)):
        raise PromiseBroken(f"apply returned {_named(results)}: {wanted}")
    results = list(results)  # not every sequence has slices
    if len(results) != count:
        returned, entries = counts.count(len(results), "result"), counts.count(count, "entry", "entries")
        raise PromiseBroken(f"apply returned {returned} for {entries}: {wanted}")
    return results


def applied_of(machine: StateMachine) -> Index:
    """Where a machine says that it stands. Raises: PromiseBroken."""
    try:
        index: object = machine.applied_index
    except Exception as error:
        raise PromiseBroken(f"reading applied_index raised {shown(error)}") from error
    except BaseException as error:
        raise caught("reading applied_index", error) from error
    if not isinstance(index, int) or index < 0:
        raise PromiseBroken(
            f"applied_index is {index!r}: it has to be the `index` of the last entry that the machine has on "
            "disk, and 0 if it has none"
        )
    return index


def captured(machine: StateMachine) -> Iterable[bytes]:
    """The machine's state as of now, in chunks that may be read while `apply` goes on.

    Collections are copied, chunk by chunk where a chunk can change, for they may be the machine's own.
    Raises: PromiseBroken, and whatever `snapshot` raises.
    """
    if inspect.isgeneratorfunction(machine.snapshot):
        raise PromiseBroken(LAZY)
    chunks: object = machine.snapshot()
    if isinstance(chunks, (bytes, bytearray, memoryview, str)) or not isinstance(chunks, Iterable):
        raise PromiseBroken(f"snapshot returned {_named(chunks)}: return a list of bytes, such as [data]")
    if isinstance(chunks, Collection):
        return [bytes(_chunk(chunk)) for chunk in chunks]
    return _guarded(chunks)


def _guarded(chunks: Iterable[object]) -> Iterator[bytes]:
    """`chunks`, with the machine's own errors wrapped: an OSError would pass for trouble with the file, and
    stop the host."""
    reading = chain(chunks)  # calls `iter` with the first `next`
    while True:
        try:
            chunk = _chunk(next(reading))
        except StopIteration:
            return
        except PromiseBroken:
            raise
        except BaseException as error:
            caught("snapshot", error)
            raise PromiseBroken(
                f"reading what snapshot returned raised {shown(error)}. It is read while apply continues: "
                "make its chunks from a copy of the state, taken before snapshot returns"
            ) from error
        yield chunk


def _chunk(chunk: object) -> bytes:
    if not isinstance(chunk, (bytes, bytearray, memoryview)):
        raise PromiseBroken(f"a chunk of the snapshot is {_named(chunk)}: it has to be bytes; encode it")
    return chunk  # type: ignore[return-value]  # whatever can be written like bytes


def restore(machine: StateMachine, chunks: Iterable[bytes]) -> None:
    """Have `machine` restored from `chunks`, all of them.

    Only after its last chunk a snapshot is known to be whole. So chunks that `restore` leaves are read here.
    Raises: PromiseBroken, SnapshotInvalid, and whatever `restore` raises; an OSError only if `chunks` did,
        for that one is everybody's trouble.
    """
    ours: list[BaseException] = []

    def read() -> Iterator[bytes]:
        try:
            yield from chunks
        except BaseException as error:
            ours.append(error)
            raise

    reading = read()
    try:
        machine.restore(reading)
    except BaseException as error:
        if error in ours or (isinstance(error, Exception) and not isinstance(error, OSError)):
            raise
        caught("restore", error)
        raise PromiseBroken(f"restore raised {shown(error)}") from error
    left = sum(1 for _ in reading)
    if left:
        unread = counts.count(left, "chunk")
        raise PromiseBroken(
            f"restore returned with {unread} of the snapshot unread, so its state is not that of the "
            "snapshot: read `chunks` to the end, and replace the whole state by what they hold"
        )


def _named(value: object) -> str:
    if value is None:
        return "None"
    kind = type(value).__name__
    return f"{'an' if kind[0] in 'aeiou' else 'a'} {kind} object"
