"""What the database answers if requests run one at a time, on a few keys with fields, expiry and watches.

`Model` has the methods of `Transaction`, so a request is a list of steps that runs on either.
"""

from contextlib import suppress
from math import ceil
from typing import NamedTuple

from multiraft.ranges import Abort, FunctionFailed, IdempotencyError, WatchConflict, function

REFUSALS = (Abort, FunctionFailed, IdempotencyError, WatchConflict)
"""Errors that depend on the data, so the model has to explain them like results."""
VALUES, ADDED_MAX = 1_000_000, 1000
"""A value is the sum of its request's number times `VALUES`, a serial times `ADDED_MAX`, and additions."""
LEASES = 1 << 20
"""A request's time is its number times this, so an expiry time names the request and its ttl."""


@function("look", read_only=True)
def look(item, start=b"", end=None, limit=None, reverse=False):
    fields = item.fields.scan(start, end, limit=limit, reverse=reverse)
    return [item.value, item.tag, item.expires_ms > 0, len(item.fields), item.fields.get(start), fields]


@function("version", read_only=True)
def version(item):
    return item.version or -1 - item.mark


def _edit(item, changes):
    results = []
    for name, *arguments in changes:
        if name == "abort":
            if (item.value is None) == arguments[0]:
                raise Abort([item.value, item.fields.scan()])
        elif name == "ttl":
            item.expires_ms = arguments[0] and item.now_ms + arguments[0]
        elif name == "clear":
            item.delete()
        elif name in ("value", "tag"):
            setattr(item, name, *arguments)
        else:
            results.append(getattr(item.fields, name)(*arguments))
    if item.value is None:
        item.delete()
    return [results, look(item)]


edit = function("edit", max_fields=None)(_edit)


class Step(NamedTuple):
    name: str
    arguments: tuple
    options: dict

    def on(self, target, **options):
        return getattr(target, self.name)(*self.arguments, **self.options, **options)


def step(name, *arguments, **options):
    return Step(name, arguments, options)


class Watch(NamedTuple):
    name: int
    seen: object


class Slot(NamedTuple):
    """The state of a key."""

    item: tuple = (None, 0, 0, ())
    """Value, tag, expiry and fields."""
    version: int = 0
    """The highest that a client has seen."""
    is_current: bool = False
    """The key has not been written since."""
    watches: frozenset = frozenset()
    """Made while the key was missing, and it still is."""
    expired: int = 0
    """The expiry that removed its last item."""

    def expire(self):
        return Slot(version=self.version, expired=self.item[2])


class State(NamedTuple):
    slots: tuple
    tokens: frozenset = frozenset()
    """Used idempotency keys, each with its request's number and result."""


class Impossible(Exception):
    """The request cannot have taken effect in this state."""


class _Fields(dict):
    def put(self, name, value):
        is_new, self[name] = name not in self, value
        self.item.value = self.item.value or b""
        return is_new

    def delete(self, name):
        self.item.is_written |= name in self
        return self.pop(name, None) is not None

    def scan(self, start=b"", end=None, *, limit=None, reverse=False):
        found = [pair for pair in self.items() if start <= pair[0] and (end is None or pair[0] < end)]
        return sorted(found, reverse=reverse)[:limit]


class _Item:
    def __init__(self, now_ms, value, tag, expires_ms, fields):
        vars(self).update(now_ms=now_ms, value=value, tag=tag, expires_ms=expires_ms, is_written=False)
        vars(self)["fields"] = _Fields(fields)
        self.fields.item = self

    def __setattr__(self, name, value):
        vars(self).update({"is_written": True, name: value})

    def delete(self):
        self.value, self.tag, self.expires_ms = None, 0, 0
        self.fields.clear()


class Model:
    """One request. `is_overdue(expiry)` says that it must not see an item with that expiry."""

    def __init__(self, keys, state, number, is_overdue):
        self._slots, self._tokens = dict(zip(keys, state.slots, strict=True)), state.tokens
        self._state, self._number, self._is_overdue = state, number, is_overdue
        self._items, self._seen = {}, []

    def run(self, steps, token=None, *, is_transaction=False):
        """Return the outcome, the next state, and the slots that the outcome depends on."""
        for used, number, outcome in self._tokens if token else ():
            if used == token:
                return outcome if number == self._number else ("IdempotencyError",), self._state, ()
        try:
            results = [each.on(self) for each in steps]
        except REFUSALS as error:
            return refusal(error), self._state, self._seen
        outcome = frozen(
            [
                None if is_transaction and each.name == "call" else result
                for each, result in zip(steps, results, strict=True)
            ]
        )
        for key, item in self._items.items():
            slot = self._slots[key]
            if item.is_written and (item.value, slot.item[0]) != (None, None):
                stored = item.value, item.tag, item.expires_ms, tuple(item.fields.scan())
                self._slots[key] = Slot(stored, slot.version)
        tokens = self._tokens | {(token, self._number, outcome)} if token else self._tokens
        return outcome, State(tuple(self._slots.values()), tokens), self._seen

    def _slot(self, key):
        slot = self._slots[key]
        if slot.item[2] and self._is_overdue(slot.item[2]):
            raise Impossible
        self._seen.append(slot)
        return slot

    def _item(self, key):
        if key not in self._items:
            self._items[key] = _Item(self._number * LEASES, *self._slot(key).item)
        return self._items[key]

    # --- as in a transaction ----------------------------------------------------------------------

    def get(self, key):
        return self._item(key).value

    def get_many(self, keys):
        return [*map(self.get, keys)]

    def scan(self, start, end, *, reverse=False, limit=None):
        found = []
        for key in sorted(self._slots, reverse=reverse):
            if start <= key < end and len(found) != limit and self.get(key) is not None:
                found.append((key, self.get(key)))
        return found

    def put(self, key, value, *, ttl=None):
        item = self._items[key] = _Item(self._number * LEASES, *Slot().item)
        item.value, item.expires_ms = value, item.now_ms + ceil(1000 * ttl) if ttl else 0

    def put_many(self, pairs):
        for pair in pairs:
            self.put(*pair)

    def delete(self, key):
        self.put(key, None)

    def delete_range(self, start, end):
        return len([self.delete(key) for key, _ in self.scan(start, end)])

    def insert(self, key, value, *, ttl=None):
        if is_new := self.get(key) is None:
            self.put(key, value, ttl=ttl)
        return is_new

    def add(self, key, amount):
        item = self._item(key)
        if item.tag or item.value == b"":
            raise FunctionFailed
        item.value = b"%d" % (int(item.value or 0) + amount)
        return int(item.value)

    def call(self, function, key, *arguments):
        return function(self._item(key), *arguments)

    query = preview = call

    def preview_many(self, calls):
        return [self.call(*each) for each in calls]

    batch = preview_many

    def check(self, watches):
        if not all(map(self._holds, watches)):
            raise WatchConflict
        for each in watches:
            self._slot(each.seen.key)

    def _holds(self, watch):
        slot, seen = self._slots[watch.seen.key], watch.seen
        return (
            slot.is_current and slot.version == seen.version if seen.version else watch.name in slot.watches
        )

    # --- what a client has observed ---------------------------------------------------------------

    def watched(self, watch):
        key, found = watch.seen.key, watch.seen.version
        slot = self._slot(key)
        if slot.item[0] is None and not found:
            self._slots[key] = slot._replace(watches=slot.watches | {watch.name})
        elif slot.item[0] is not None and (
            found == slot.version if slot.is_current else found > slot.version
        ):
            self._slots[key] = slot._replace(version=found, is_current=True)
        else:
            raise Impossible

    def changed(self, watches):
        with suppress(WatchConflict):
            self.check(watches)
            return False
        return True

    def listed(self, key, tag):
        return self.get(key) is not None and tag in (None, self._item(key).tag)

    def page(self, start, end, tag):
        return [pair for pair in self.scan(start, end) if self.listed(pair[0], tag)]


def refusal(error):
    return (type(error).__name__, *([frozen(error.value)] if isinstance(error, Abort) else []))


def frozen(value):
    return tuple(map(frozen, value)) if isinstance(value, (list, tuple)) else value
