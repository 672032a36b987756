"""What the database and its Redis port answer if requests run one at a time, on one dict, each at one time.

A step is `(name, key, *arguments)`. Lower-case names are database functions, and the others Redis commands.
"""

# ruff: noqa: N802 - methods are named after the commands

from itertools import permutations, product
from typing import NamedTuple

TTLS_MS = (3, 40, 400)


class Request(NamedTuple):
    """An atomic request as its caller saw it. `outcome` is a list of results, or a tuple for an error."""

    how: str
    steps: list
    watches: list
    start_ms: float
    end_ms: float
    outcome: object


class State(NamedTuple):
    items: frozenset = frozenset()
    """`(key, (value, expiry))`."""
    watches: frozenset = frozenset()
    """`(key, name)` of the watches whose key is unchanged."""


class Failure(Exception):
    pass


class Model:
    """One request at the time `now`. Redis commands count from `received`."""

    def __init__(self, state, now, received):
        self.items, self.watches, self.written = dict(state.items), set(state.watches), set()
        self.now, self.received = now, received

    def run(self, request):
        """Return the outcome and the next state."""
        used = {word for each in request.steps + request.watches for word in each}
        for key, (_, expiry) in [*self.items.items()]:
            if 0 < expiry <= self.now and (key in used or "scan" in used):
                self.write(key, None)
        before = self.commit(self.written)
        if not self.watches.issuperset(request.watches):
            return ("WatchConflict",), before
        try:
            results = [getattr(self, name)(*rest) for name, *rest in request.steps]
        except Failure as failure:
            return failure.args, before
        return results, self.commit(dict(before.items).keys() | self.items.keys())

    def commit(self, existing):
        changed, self.written = self.written & existing, set()
        self.watches = {each for each in self.watches if each[0] not in changed}
        return State(frozenset(self.items.items()), frozenset(self.watches))

    def write(self, key, value, expiry=0):
        self.written.add(key)
        self.items[key] = value, expiry
        if value in (None, ()):
            del self.items[key]

    def look(self, key):
        return [*self.items.get(key, (None, 0))]

    def clock(self, _key):
        return self.now

    def watch(self, key, name):
        self.watches.add((key, name))
        return self.look(key)

    def scan(self):
        return sorted((key, value) for key, (value, _) in self.items.items() if type(value) is bytes)

    def add(self, key, amount):
        if int(self.GET(key) or 0) + amount < 0:
            raise Failure("Abort", [key, amount])
        return self.INCRBY(key, amount)

    def crash(self, _key):
        raise Failure("FunctionFailed")

    def store(self, key, value, expiry, _padding=b""):
        self.write(key, None if 0 < expiry <= self.now else value, expiry)

    def lease(self, key, value, ms):
        self.write(key, value, self.now + ms)
        return self.now + ms

    def deferred(self, name, *rest):
        getattr(self, name)(*rest)

    def GET(self, key):
        return self.look(key)[0]

    get = GET

    def MGET(self, *keys):
        return [*map(self.GET, keys)]

    def INCRBY(self, key, amount):
        value, expiry = self.look(key)
        self.write(key, b"%d" % (int(value or 0) + amount), expiry)
        return int(value or 0) + amount

    def SET(self, key, value, _px, ms, only_new=None):
        if only_new and key in self.items:
            return None
        self.write(key, value, self.received + ms)
        return b"OK"

    def PEXPIREAT(self, key, expiry):
        value = self.GET(key)
        self.write(key, value if expiry > self.received else None, expiry)
        return int(value is not None)

    def PEXPIRETIME(self, key):
        return self.items.get(key, (None, -2))[1] or -1

    def DEL(self, *keys):
        found = self.items.keys() & keys
        for key in found:
            self.write(key, None)
        return len(found)

    def RENAME(self, source, target):
        if source not in self.items:
            return "ERR no such key"
        self.write(target, *self.items[source])
        self.write(source, None)
        return b"OK"

    def RPUSH(self, key, element):
        self.write(key, (*(self.GET(key) or ()), element))
        return len(self.GET(key))

    def BLPOP(self, *words):
        for key in words[:-1]:
            if elements := self.GET(key):
                self.write(key, elements[1:])
                return [key, elements[0]]
        return None


def _numbers(value):
    if isinstance(value, (list, tuple, frozenset)):
        return {number for each in value for number in _numbers(each)}
    return {value} if type(value) is int else set()


def _successors(state, request):
    """Only the times at which an answer changes, or that one reveals, have to be tried."""
    first = int(request.start_ms)
    times = {number - ms for number in _numbers(request.outcome) for ms in (0, *TTLS_MS)}
    times = {
        each for each in times | _numbers([first, state, request.steps]) if first <= each <= request.end_ms
    }
    for now, received in product(times, times if request.steps[0][0].isupper() else [0]):
        outcome, after = Model(state, now, received).run(request)
        if outcome == request.outcome:
            yield after


def possible_states(states, requests):
    """The states after every order of concurrent requests that explains their outcomes."""
    found = set()
    for order in permutations(requests):
        if all(each.start_ms <= later.end_ms for at, each in enumerate(order) for later in order[at:]):
            reached = states
            for request in order:
                reached = {after for state in reached for after in _successors(state, request)}
            found |= reached
    return found
