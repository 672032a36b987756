"""Decides in apply whether the leader ran a request's calls on the state that the request meets.

docs/spec/Effects.tla is the model. A version alone does not identify an item's contents, because all writes
of one entry share it. An entry is *torn* if it writes a key and refuses a later write to it: the forecast may
then have other contents under that version. The *base* is the applied mark when the forecast was made.
"""

from __future__ import annotations

from typing import Any

from multiraft.logs import get_logger
from multiraft.ranges.machine.keyspace import Keyspace
from multiraft.ranges.machine.receipts import Pending
from multiraft.ranges.model.commands import Body, Clear, DeleteSpan, Evaluation, Expected, are_built_in
from multiraft.ranges.model.effects import unpack, unpack_spliced
from multiraft.ranges.model.item import Effect
from multiraft.ranges.model.outcomes import AGAIN, STALE, Rejected

log = get_logger("multiraft.ranges")


def recorded(
    keys: Keyspace, pending: Pending, id_: bytes, evaluation: Evaluation, expected: Expected | None
) -> tuple[bytes, list[Effect], int]:
    """Return the results, the effects and their size. Raises: Rejected."""
    guards, outcome, packed, size = evaluation
    # Before the outcome: a failure or an Abort tells the caller about the item too.
    if guards and not _hold(keys, pending, id_, guards, expected):
        raise Rejected(AGAIN, STALE)
    if type(outcome) is list:
        raise Rejected(*outcome)
    effects = []
    for each in packed:
        if type(each[1]) is not list:
            effects.append(unpack(each))
            continue
        # The damaged value may be the leader's, so stopping could stop every healthy replica. Replicas with
        # equal values get equal results, and the consistency check finds the one that differs.
        effect, is_same = unpack_spliced(each, keys.load(each[0])._value or b"")
        if not is_same:
            log.error("a value differs from the leader's; run `multiraft check`", group=keys.group)
        effects.append(effect)
    return outcome, effects, size


def _hold(keys: Keyspace, pending: Pending, id_: bytes, guards: Any, expected: Expected | None) -> bool:
    if expected is None:
        return False
    mark, time, base = expected
    if mark != keys.mark or time != keys.time:
        return False
    intents = None if pending.locks is None else pending.intent_marks(id_)
    for key, version, _, intent in guards:
        if keys.version(key) != version or (version > base and (pending.torn or 0) > base):
            return False
        if intent != (intents.get(key, 0) if intents else 0):
            return False
    return True


def written_keys(request: Any) -> list[bytes]:
    """The keys that a forecast may have taken a request of a WRITE to write."""
    if type(request) is not Body:
        return [] if isinstance(request, (Clear, DeleteSpan)) else [request[0]]
    if request.evaluation is not None:
        return [each[0] for each in request.evaluation.effects]
    return [call[1] for call in request.calls] if are_built_in(request.calls) else []
