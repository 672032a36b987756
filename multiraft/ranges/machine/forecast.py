"""A leader's guess of its range's state at the end of the log: applied state under the pending writes.

It may guess any refusal wrongly, and may skip any entry: guards.py then sends the calls back. But it must not
skip a part of an entry, and must not let calls see the writes of an entry that it takes to be torn.
"""

from __future__ import annotations

from typing import Any, Final

from multiraft.ranges.machine import idempotency
from multiraft.ranges.machine.guards import written_keys
from multiraft.ranges.machine.keyspace import Keyspace
from multiraft.ranges.model.commands import (
    Body,
    Clear,
    Command,
    DeleteSpan,
    Expected,
    Prepare,
    Sweep,
    Write,
    are_built_in,
    has_functions,
    logged_footprint,
    requests_in,
)
from multiraft.ranges.model.effects import Layer, put_effect, unpack, unpack_spliced
from multiraft.ranges.model.functions import EFFECT, PUT, STAGED
from multiraft.ranges.model.item import Effect, Item
from multiraft.ranges.model.limits import SKEW_MS
from multiraft.ranges.model.locks import Footprint
from multiraft.ranges.model.outcomes import Rejected

UNKNOWN: Final = -1
"""The version of an item whose contents cannot be guessed."""


def is_predictable(command: Command) -> bool:
    for request in requests_in(command):
        if type(request) is Clear or type(request) is DeleteSpan:
            return False
        if type(request) is Body:
            for call in request.calls:
                if call[0] == STAGED:
                    return False
    return True


class Forecast:
    """The applied state moves on beneath it.

    Attributes:
        base: The applied mark when it was made.
        mark, time: Of the entry that it has reached.
        torn: The last entry that is, or that it takes to be, torn.
    """

    __slots__ = ("_layers", "base", "keys", "mark", "time", "torn")

    def __init__(self, keys: Keyspace, base: int, torn: int) -> None:
        self.keys, self.base, self.mark, self.time, self.torn = keys, base, base, keys.time, torn
        self._layers: dict[bytes, Layer] = {}

    def load(self, key: bytes) -> Item:
        layer, keys = self._layers.get(key), self.keys
        if layer is None:
            item = keys.load(key)
        else:
            item = Item(key)
            if layer.last.field_count and not layer.replaced:
                item._stored = keys.stored_fields(key)
            layer.cover(item)
            item._version = layer.version
        if item._expires_ms and keys.has_expired(key, item._expires_ms, self.time):
            expired_ms, item = item._expires_ms, Item(key)
            item._expired_ms = expired_ms
        # This entry can still create a missing item, which a watch made from the mark has to notice.
        item.mark, item._now_ms = self.mark - (not item._version), self.time
        return item

    def version(self, key: bytes) -> int:
        layer = self._layers.get(key)
        if layer is None:
            return self.keys.version(key, self.time)
        return 0 if self.keys.has_expired(key, layer.last.expires_ms, self.time) else layer.version

    def is_sure(self, version: int, base: int) -> bool:
        """Whether a guard on this version can hold."""
        return version != UNKNOWN and (version <= base or self.torn <= base)

    def store(self, effect: Effect) -> None:
        layer = self._layers.get(effect.key)
        if layer is None:
            layer = self._layers[effect.key] = Layer(effect)
        else:
            layer.add(effect)
        layer.version = 0 if effect.value is None else self.mark

    def begin(self, mark: int, command: Write | Prepare | Sweep) -> bool:
        """Move to the next entry. Returns False if it will probably be refused as a whole."""
        self.mark, pending = mark, self.keys.pending
        if type(command) is Write and pending is not None and not pending.admits(command.id):
            return False
        self.time = max(self.time, command.now)
        return not command.now or self.time <= command.now + SKEW_MS

    def fold(self, mark: int, command: Command | None) -> None:
        """Add an entry that is in the log already."""
        if not isinstance(command, (Write, Prepare, Sweep)) or not self.begin(mark, command):
            return
        if (
            type(command) is Write
            and is_predictable(command)
            and (command.expected or not has_functions(command))
        ):
            for request in command.requests:
                self.add(command.id, request, command.expected)

    def is_blocked(self, footprint: Footprint, id_: bytes) -> bool:
        pending = self.keys.pending
        return pending is not None and bool(pending.blocking_write(footprint, id_))

    def has_locks(self) -> bool:
        return self.keys.pending is not None and self.keys.pending.locks is not None

    def refuses(self, body: Body) -> bool:
        """Whether a check or the idempotency key will probably refuse a request."""
        for check in body.checks:
            if len(check) in (2, 3) and self.version(check[0]) != max(check[1], 0):
                return True
        if body.token is not None:
            try:
                idempotency.check_unused(self.keys, body.token)
            except Rejected:
                return True
        return False

    def add(self, id_: bytes, request: Any, expected: Expected | None) -> bool:
        """Add a request of a WRITE without running any function. Returns False if it will be sent back."""
        is_body = type(request) is Body
        if self.has_locks() and self.is_blocked(
            logged_footprint(request) if is_body else Footprint({request[0]: True}), id_
        ):
            self.refuse(request)
            return False
        if not is_body:
            self.store(put_effect(request[0], request[1]))
        elif self.refuses(request):
            self.refuse(request)
        elif request.evaluation is not None:
            self._add_evaluated(request, expected)
        elif are_built_in(request.calls):
            for call in request.calls:
                self._add_built_in(call)
        return True

    def refuse(self, request: Any) -> None:
        for key in written_keys(request):
            if key in self._layers and self._layers[key].version == self.mark:
                self.torn = max(self.torn, self.mark)

    def _add_built_in(self, call: Any) -> None:
        if call[0] == PUT:
            self.store(put_effect(call[1], call[2]))
        elif call[0] == EFFECT:
            effect = unpack([call[1], *call[3:]])
            if effect.value is not None and (effect.replaced or not effect.field_count):
                self.store(effect._replace(replaced=True))
            else:  # it has no guard, so apply would accept it on other fields than those guessed here
                self.store(put_effect(effect.key, None))
                self._layers[effect.key].version = 0 if effect.value is None else UNKNOWN

    def _add_evaluated(self, body: Any, expected: Expected | None) -> None:
        guards, _, packed, _ = body.evaluation
        holds = expected is not None and expected.mark == self.mark and expected.time == self.time
        base = 0 if expected is None else expected.base
        for key, version, _, _ in guards:
            holds = holds and self.version(key) == version and self.is_sure(version, base)
        if packed and not holds:
            self.refuse(body)
            return
        effects = []
        for each in packed:
            if type(each[1]) is not list:
                effects.append(unpack(each))
            else:
                effects.append(unpack_spliced(each, self.load(each[0])._value or b"")[0])
        for effect in effects:
            self.store(effect)
