"""Runs calls on a replica without storing anything, and returns their effects for a transaction to commit.

A transaction's earlier effects on a key are that key's *base*. The replica keeps a large base under a name,
so that a loop of previews need not send it each time. That is only a cache: the transaction has all of it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from heapq import merge
from math import inf
from typing import Any, Final

from multiraft.database_errors import TransactionTooLarge
from multiraft.engine.groups.group import Group
from multiraft.ranges.machine.execution import CHANGED_BYTES_MAX, RESULT_BYTES_MAX, packed_effect, run_calls
from multiraft.ranges.machine.expiry import report
from multiraft.ranges.machine.keyspace import Keyspace
from multiraft.ranges.machine.loaded import drop_beyond
from multiraft.ranges.machine.machine import RangeMachine
from multiraft.ranges.machine.runner import Runner
from multiraft.ranges.model.calls import result_bytes
from multiraft.ranges.model.commands import Call
from multiraft.ranges.model.effects import Layer, Packed, check_effect_bytes, field_bytes, unpack
from multiraft.ranges.model.functions import AnyFunction
from multiraft.ranges.model.item import Item
from multiraft.ranges.model.limits import WRITES_TOO_MUCH
from multiraft.ranges.model.locks import Footprint
from multiraft.ranges.model.outcomes import AGAIN, SLOW, TOO_LARGE, Rejected
from multiraft.ranges.model.previews import NAMED_FIELDS, Preview, Previewed
from multiraft.ranges.model.timing import Timing, Window
from multiraft.ranges.requests.modes import mode_of
from multiraft.ranges.requests.pacing import paced
from multiraft.ranges.requests.partial_reads import VALUES_TOO_LARGE, Reply, encoded_bytes, value_bytes
from multiraft.ranges.requests.proposer import Proposer
from multiraft.ranges.requests.replica import INLINE_FIELDS, Replicas
from multiraft.ranges.requests.retry import Retry
from multiraft.values import dumps, loads

PREVIEW: Final = "ranges-preview"
SORT_FIELDS: Final = 10_000
KEPT_BYTES_MAX: Final = 16 << 20
FIELD_BYTES: Final = 128
"""What a kept field takes beside its data."""


class Previews:
    """The replicas' side."""

    def __init__(self, replicas: Replicas) -> None:
        self._replicas = replicas
        self._kept: dict[tuple[bytes, bytes], Layer] = {}
        """By key and name, oldest first. `version` holds the size."""
        self._kept_bytes = 0

    async def serve(self, group: Group, key: bytes, data: bytes, age: bytes, timing: Sequence[Any]) -> object:
        """Answers the versions of the keys, the `report` on the time, and the fields of `Previewed`."""
        preview = Preview(*loads(data))
        if preview.name is None:  # the leader has sent it back, and must see whether it is quick
            self._replicas.machine(group, key, leading=True)
        footprint = Footprint(dict.fromkeys(preview.keys(), False))
        run = partial(self._attempt, preview, Timing(*timing), footprint)
        return [await self._replicas.consistently(group, key, footprint, mode_of(age), run)]

    async def _attempt(
        self, preview: Preview, timing: Timing, footprint: Footprint, machine: RangeMachine, now: int
    ) -> bytes:
        machine.check_keys(footprint)
        layers: dict[bytes, Layer] = {}
        for base in preview.bases:
            # Taken out, so that a repeat of this request cannot use it in another thread.
            layer = self._take((base[0], base[1])) if len(base) == 2 else grown(None, base)
            if layer is None:
                return dumps([[], [False, False], [AGAIN, None], [], []])
            layers[base[0]] = layer
        # A commit may write as much in a worker as on the event loop.
        max_bytes = self._replicas.host.config.max_proposal_bytes if preview.name is None else 0
        run = partial(_run, machine, preview.calls, layers, timing, now, max_bytes)
        runner = machine.machines.runner
        answer = None
        if preview.name is not None and runner.admits(machine.group):
            try:
                answer = run(machine.keys, INLINE_FIELDS, runner)
            except Rejected as rejected:
                if rejected.detail:  # keys have to expire first
                    raise
        if answer is None:
            answer = await self._replicas.in_worker(
                machine, preview.calls, partial(run, machine.keys.pinned(), inf)
            )
        versions, reported, previewed = answer
        if preview.name is not None and previewed.failure is None:
            for effect in previewed.effects:
                layers[effect[0]] = grown(layers.get(effect[0]), effect)
            self._keep(layers, preview.name)
        return dumps([versions, reported, *previewed])

    def _take(self, name: tuple[bytes, bytes]) -> Layer | None:
        layer = self._kept.pop(name, None)
        self._kept_bytes -= 0 if layer is None else layer.version + len(layer.last.value or b"")
        return layer

    def _keep(self, layers: dict[bytes, Layer], name: bytes) -> None:
        for key, layer in layers.items():
            if len(layer.fields) > NAMED_FIELDS:
                self._take((key, name))
                layer.uncover()
                self._kept[key, name] = layer
                self._kept_bytes += layer.version + len(layer.last.value or b"")
        while self._kept_bytes > KEPT_BYTES_MAX:
            self._take(next(iter(self._kept)))


def grown(layer: Layer | None, packed: Packed) -> Layer:
    effect = unpack(packed)
    if layer is None:
        layer = Layer(effect)
    else:
        layer.add(effect)
    layer.version += sum(field_bytes(effect)) + FIELD_BYTES * len(effect.fields)
    return layer


def _run(
    machine: RangeMachine,
    calls: Sequence[Call],
    layers: dict[bytes, Layer],
    timing: Timing,
    now: int,
    max_bytes: int,
    keys: Keyspace,
    inline_fields: float,
    runner: Runner,
) -> tuple[list[int], list[bool], Previewed]:
    """Raises: Rejected with `SLOW`. A failure is returned with the versions: it tells about the keys too."""
    items, held = dict[bytes, Item](), 0
    for key in dict.fromkeys(call[1] for call in calls):
        items[key] = keys.load(key, now)
        held = drop_beyond(held, items[key])
    versions = [item.version or -1 - keys.mark for item in items.values()]
    for key in layers.keys() & items.keys():
        layers[key].cover(items[key], True)  # if the stored item changes, the transaction cannot commit
    previewed = preview_items(
        machine.functions, calls, items, timing.time, keys, inline_fields, runner, max_bytes
    )
    return versions, report(keys, items.values(), timing, Footprint()), previewed


def preview_items(
    functions: Mapping[str, AnyFunction],
    calls: Sequence[Call],
    items: dict[bytes, Item],
    time: int,
    keys: Keyspace,
    inline_fields: float,
    runner: Runner,
    max_bytes: int = 0,
) -> Previewed:
    """Raises: Rejected with `SLOW`."""
    results: list[object] = []
    try:
        run_calls(
            keys,
            functions,
            calls,
            items,
            inline_fields=inline_fields,
            runner=runner,
            time=time,
            results=results,
            max_bytes=max_bytes,
        )
        effects = [packed_effect(key, item) for key, item in items.items() if item._writes]
        for effect in effects:
            if len(effect[6]) > SORT_FIELDS:
                _sort_fields(effect)
        sizes = [field_bytes(item._effect(key)) for key, item in items.items()]
        written = sum(each[0] for each in sizes) + sum(len(each[1] or b"") for each in effects)
        check_effect_bytes(written, sum(each[1] for each in sizes), max_bytes)
    except TransactionTooLarge as error:
        previewed = Previewed([TOO_LARGE, str(error)], [None] * len(results), [])
    except Rejected as rejected:
        if rejected.code == SLOW:
            raise
        previewed = Previewed(rejected.outcome, [None] * len(results), [])
    else:
        previewed = Previewed(None, results, effects)
    return previewed


def _sort_fields(packed: list[Any]) -> None:
    """Spare the replicas' event loops the sorting. In pieces, because one sort would hold the GIL."""
    names, fields = packed[6], unpack(packed).fields
    pieces = [sorted(names[at : at + SORT_FIELDS]) for at in range(0, len(names), SORT_FIELDS)]
    packed[6] = [*merge(*pieces)]
    packed[7] = [fields[name] for name in packed[6]]


class _Gathered:
    """The answers of the ranges so far, within the limits on their total size.

    Attributes:
        skipped: Positions of calls whose results were only measured.
    """

    def __init__(self, proposer: Proposer, calls: int, limits_results: bool, reply_bytes_max: int) -> None:
        self._functions, self._limits_results = proposer.peers.functions, limits_results
        self._changed_max = max(CHANGED_BYTES_MAX, proposer.router.host.config.max_proposal_bytes)
        self._returned = self._changed = 0
        self.results: list[Any] = [None] * calls
        self.effects, self.failures, self.skipped = list[Packed](), dict[int, Any](), list[int]()
        self.reply = Reply(reply_bytes_max) if reply_bytes_max else None

    def add(self, positions: list[int], calls: Sequence[Call], part: Previewed) -> None:
        (failure, some, changed), failures, reply, counted = part, self.failures, self.reply, 0
        if len(self.results) > 1:  # as in `run_calls`
            counted = (
                result_bytes(some) if self._limits_results else value_bytes(self._functions, calls, some)
            )
        fits = self._returned + counted <= RESULT_BYTES_MAX
        if reply is not None and failure is None and not failures and fits:
            try:
                if reply.skips(size := encoded_bytes(some)):
                    self.skipped.extend(positions)
                    return
                reply.kept += size
            except TransactionTooLarge as error:
                failures[positions[0]] = [TOO_LARGE, str(error)]
                return
        self._returned += counted
        self._changed += sum(len(each[1] or b"") + sum(map(len, filter(None, each[7]))) for each in changed)
        if failure is not None:
            failures[positions[min(len(some), len(positions) - 1)]] = failure
        elif not fits or self._changed > self._changed_max:
            failures[positions[0]] = [TOO_LARGE, WRITES_TOO_MUCH if fits else VALUES_TOO_LARGE]
        if not failures:
            self.effects.extend(changed)
            for at, result in zip(positions, some, strict=True):
                self.results[at] = result


async def preview_ranges(
    proposer: Proposer,
    preview: Preview,
    age: bytes,
    window: Window,
    *,
    limits_results: bool = False,
    keeps_results: bool = True,
    reply_bytes_max: int = 0,
) -> tuple[Previewed, dict[bytes, int], int]:
    """Preview in all ranges in parallel. Also returns the keys' versions, and the number of reads.

    Args:
        limits_results: All of them count towards `RESULT_BYTES_MAX`, because they will have to be stored.
        keeps_results: If not, each is replaced by None.
        reply_bytes_max: What the client can receive, if the results are for one.
    """
    router, retry, reads, versions = proposer.router, Retry(), 0, dict[bytes, int]()
    bases, left = {base[0]: base for base in preview.bases}, [*range(len(preview.calls))]
    gathered = _Gathered(proposer, len(left), limits_results, reply_bytes_max)
    failures = gathered.failures

    async def preview_part(positions: list[int]) -> int:
        nonlocal reads
        if failures and positions[0] > min(failures):  # the first failure decides, whatever these would do
            return 0
        part = Preview([preview.calls[at] for at in positions], (), preview.name)
        keys = part.keys()
        data = dumps([part.calls, [bases[key] for key in keys if key in bases], part.name])
        arguments = [keys[0], data, age if retry.queued else b"", [*timing]]
        (outcome,) = await router.at_key(keys[0], PREVIEW, arguments, again=True)
        if type(outcome) is list:
            proposer.check_retry(retry, keys[0], *outcome)
            left.extend(positions)
            return 0
        reads += 1
        found, reported, failure, some, changed = loads(outcome)
        window.note(timing.time, *reported)
        versions.update(zip(keys, found, strict=False))
        kept = some if keeps_results else [None] * len(some)
        gathered.add(positions, part.calls, Previewed(failure, kept, changed))
        return len(outcome)

    with window.reading(preview.keys()) as timing:
        while left:
            parts: dict[object, list[int]] = {}
            for at in sorted(left):
                parts.setdefault(router.ranges.find(preview.calls[at][1]), []).append(at)
            left.clear()
            await paced(preview_part, [(each, len(each)) for each in parts.values()])
            if not left and not failures and gathered.reply is not None:
                gathered.reply.end_measuring()
                left, gathered.skipped = gathered.skipped, []
    if failures:
        return Previewed(failures[min(failures)], [], []), versions, reads
    return Previewed(None, gathered.results, gathered.effects), versions, reads
