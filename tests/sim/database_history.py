"""Searches for an order in which `database_model.py` gives the answers that concurrent clients got.

As in `linearizability.py`, operations take effect only when one returns that depends on them. Here they can
have several keys, so an order proves strict serializability. Items expire as steps of their own.
"""

from collections import defaultdict
from heapq import heappop, heappush
from math import inf

import attrs

from multiraft.testing.simulator.world import Violation
from tests.sim.database_model import ADDED_MAX, LEASES, VALUES, Impossible, Model, Slot, State

NODES_MAX = 500_000
UNKNOWN_COST = 12
"""Another order of the last so many operations is tried before one more unknown outcome counts as applied."""
ROUNDING_MS = 3


@attrs.define(eq=False)
class Operation:
    """One atomic request, or what a request that is not atomic does to one key."""

    how: str
    number: int
    """Names its values. Repeats with an idempotency key share it."""
    steps: list
    keys: set = attrs.field(repr=False)
    called: float
    returned: float = inf
    outcome: object = None
    """None: it may take effect, at most once, before `returned`."""
    token: object = None
    is_read: bool = attrs.field(default=False, repr=False)
    is_punctual: bool = attrs.field(default=True, repr=False)
    """It sees no item whose expiry time had passed when it was called."""
    recurs: bool = attrs.field(default=False, repr=False)
    """It may take effect more than once."""
    after: list = attrs.field(factory=list, repr=False)

    def __str__(self):
        steps = "; ".join(f"{name}{arguments}{options or ''}" for name, arguments, options in self.steps)
        times = f"{self.called:.4f} to {self.returned:.4f}"
        return f"{times} {self.how} {self.number} {self.token or ''}: {steps} -> {self.outcome}"


class Search:
    """`skew_ms` is how far the hosts' clocks have been apart."""

    def __init__(self, keys, history, skew_ms):
        self._keys, self._skew_ms = keys, skew_ms + ROUNDING_MS
        history = [each for each in history if each.outcome is not None or not each.is_read]
        self._returns = sorted((each for each in history if each.returned < inf), key=lambda op: op.returned)
        ordered = sorted(history, key=lambda op: (op.outcome is None, op.returned))
        self._open = [
            [each for each in ordered if each.called <= op.returned <= each.returned] for op in self._returns
        ]
        self._rank = {op: at for at, op in enumerate(self._returns)}
        self._written_ms = defaultdict(lambda: [inf, inf])
        for op in history:
            times = self._written_ms[op.number]
            times[0] = min(times[0], 1000 * op.called)
            if op.outcome is not None and not op.is_read:
                times[1] = min(times[1], 1000 * op.returned)
        self._known, self._readers = {}, defaultdict(list)
        for op in self._returns:
            for value in _values(op.outcome):
                if value // (VALUES // ADDED_MAX) != op.number:
                    self._readers[value].append(op)

    def check(self):
        """Raises: Violation."""
        furthest = 0, frozenset(), State((Slot(),) * len(self._keys))
        queue, visited = [(0, 0, 0, furthest)], {furthest}
        while queue and len(visited) < NODES_MAX:
            _, steps, _, node = heappop(queue)
            if node[0] == len(self._returns):
                return
            furthest = max(furthest, node, key=lambda each: each[0])
            for each in self._successors(*node):
                if each in visited or self._loses_a_value(node[2], *each):
                    continue
                cost = UNKNOWN_COST * sum(op.outcome is None for op in each[1]) - each[0]
                heappush(queue, (cost, steps + 1 if each[0] == node[0] else 0, len(visited), each))
                visited.add(each)
        at, _, state = furthest
        op = self._returns[at]
        earlier = [each for each in self._returns[:at] if each.keys & op.keys][-8:]
        others = [each for each in self._open[at] if each is not op]
        others += [each for each in self._returns[at:] if each.keys & op.keys and each.called > op.returned][
            :8
        ]
        lines = [
            f"{op}",
            f"after {[slot[:3] for slot in state.slots]}",
            "earlier:",
            *earlier,
            "concurrent and later:",
            *others,
        ]
        verdict = "undecided" if queue else "not serializable"
        raise Violation(f"{verdict}: nothing explains " + "\n  ".join(map(str, lines)))

    def _successors(self, at, done, state):
        op = self._returns[at]
        waiting = [each for each in self._open[at] if each not in done and self._rank.get(each, at) >= at]

        def is_next(each):
            return all(other in done or other not in waiting or other.outcome is None for other in each.after)

        for each in sorted(waiting, key=lambda each: each.called):  # no later moment is better for a read
            if each.is_read and is_next(each) and self._apply(each, state):
                done |= {each}
        if op in done or op.outcome is None:
            yield at + 1, done - {op}, state
        if op in done and not op.recurs:
            return
        waiting = [each for each in self._open[at] if each.recurs or (each in waiting and each not in done)]
        keys = _connected(op, waiting)
        for each in sorted(waiting, key=lambda each: each is not op):
            is_wanted = not each.is_read and (each is op or each.keys & keys)
            after = is_wanted and is_next(each) and self._apply(each, state)
            if after and (each.outcome is not None or after != state):
                yield (
                    at,
                    done
                    | {each, *(other for other in each.after if other in waiting and other.returned < inf)},
                    after,
                )
        for place, slot in enumerate(state.slots):
            if slot.item[2] and self._keys[place] in keys and self._may_expire(slot.item[2], op.returned):
                slots = (*state.slots[:place], slot.expire(), *state.slots[place + 1 :])
                yield at, done, state._replace(slots=slots)

    def _loses_a_value(self, before, at, done, state):
        """Values are unique, so one that is gone cannot be read later. A repeat's result is an old one."""
        return before is not state and any(
            self._rank[op] >= at and op not in done and all(op.token != each[0] for each in state.tokens)
            for old, new in zip(before.slots, state.slots, strict=True)
            if old.item != new.item
            for value in _values((old.item[0], old.item[3])) - _values((new.item[0], new.item[3]))
            for op in self._readers[value]
        )

    def _may_expire(self, expiry, time):
        number, ttl_ms = divmod(expiry, LEASES)
        return 1000 * time >= self._written_ms[number][0] + ttl_ms - self._skew_ms

    def _apply(self, op, state):
        """The next state, or None if the outcome would be another one."""
        if (op, state) not in self._known:
            self._known[op, state] = self._run(op, state)
        return self._known[op, state]

    def _run(self, op, state):
        def is_overdue(expiry):
            number, ttl_ms = divmod(expiry, LEASES)
            return op.is_punctual and 1000 * op.called > self._written_ms[number][1] + ttl_ms + self._skew_ms

        model = Model(self._keys, state, op.number, is_overdue)
        try:
            outcome, after, seen = model.run(op.steps, op.token, is_transaction=op.how == "transact")
        except Impossible:
            return None
        if self._skew_ms < 1000 and {each.expired for each in seen} & {each.item[2] for each in seen} - {0}:
            return None  # items with the same expiry time are all there or all gone
        return after if op.outcome in (None, outcome) else None


def _values(found):
    """The written values in an outcome, whatever has been added to them."""
    if isinstance(found, tuple):
        return {value for each in found for value in _values(each)}
    is_number = type(found) is int or (type(found) is bytes and found.isdigit())
    return {int(found) // ADDED_MAX} if is_number and int(found) >= VALUES else set()


def _connected(op, others):
    """The keys on which the order matters before `op` returns."""
    keys, size = set(op.keys), 0
    while size < len(keys):
        size = len(keys)
        keys.update(*(each.keys for each in others if each.keys & keys))
    return keys
