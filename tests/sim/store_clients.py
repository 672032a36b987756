"""Pipelining Redis clients of the simulated store, and the checks of their history.

Every written value is unique. A key's last byte says how it is used: `l` is a list that all clients APPEND
to, `r` a register that all clients set and delete, and a digit a register that only the client with
that number uses. MULTI appends one value to several lists, and MGET must find it in all of them or in none.
"""

from collections import Counter, defaultdict, deque
from math import inf

import attrs

from multiraft.testing.simulator.world import Violation, between
from tests.sim import store_glue
from tests.sim.linearizability import READS, Answer, AppendList, Kind, Operation, Outcome, Register, check

CLIENTS = 5
PREFIXES = [bytes([first]) for first in range(16, 256, 32)]
KEYS = [prefix + bytes([use]) for prefix in PREFIXES for use in b"lr0123456789"[: 2 + CLIENTS]]
VALUE_BYTES = 6
NOT_APPLIED = (b"-TRYAGAIN", b"-LOADING", b"-OOM")


class StoreClients:
    """Each client sends one pipeline after another, each to a random host."""

    def __init__(self, fleet):
        self.fleet, self.world = fleet, fleet.world
        self.busy = True
        self.outcomes = Counter()
        self.pending = {}
        """The host of each client that has a pipeline in flight."""
        self.histories = [[] for _ in range(CLIENTS)]
        """By client, in the order of sending. An operation without a reply has an unknown outcome."""
        self._random = self.world.random("store clients")
        self._values = 0
        self._together, self._views = {}, []
        """The lists of each value that MULTI appends, and what each MGET has found in its lists."""

    def start(self):
        if not self.busy:
            return
        random = self._random
        client, host = random.randrange(CLIENTS), random.choice(self.fleet.hosts)
        if client not in self.pending and host.ready:
            prefixes = random.sample(PREFIXES, random.choice((1, 2, 3)))
            commands = [
                each for _ in range(random.choice((1, 4, 12))) for each in self._commands(client, prefixes)
            ]
            self.send(client, host, commands, random.choice((0.0, 0.002, 0.02)))
        self.world.after(between(random, 0.2, 1.8) * self.fleet.plan.operation_every_s, self.start)

    def _commands(self, client, prefixes):
        self._values += 1
        value, lists = b"%0*d" % (VALUE_BYTES, self._values), [prefix + b"l" for prefix in prefixes]
        if len(lists) == 1 or self._random.random() > 0.15:
            return [self._command(client, prefixes, value)]
        if self._random.random() < 0.5:
            return [[b"MGET", *lists]]
        self._together[value] = lists
        return [[b"MULTI"], *([b"APPEND", key, value] for key in lists), [b"EXEC"]]

    def _command(self, client, prefixes, value):
        random, own = self._random, b"%d" % client
        use = random.choice((b"l", b"l", b"l", b"r", own, own))
        key = random.choice(prefixes) + use
        if random.random() < 0.25:
            return [b"GET", key]
        if use == own and random.random() < 0.3:
            return [b"MSET", *(word for prefix in prefixes for word in (prefix + own, value))]
        if use == b"r" and random.random() < 0.5:
            return random.choice(([b"SETNX", key, value], [b"DEL", key]))
        return [b"APPEND" if use == b"l" else b"SET", key, value]

    def send(self, client, host, commands, gap_s=0.0):
        history, places, incarnation = self.histories[client], deque(), host.incarnation
        self.pending[client] = host
        self.world.log(host.name, f"client {client} sends {commands}")
        first, is_queued = len(history), False
        for command in commands:
            history.extend(_operations(command, self.world.now))
            is_queued = command == [b"MULTI"] or (is_queued and command != [b"EXEC"])
            places.append(range(first, first := first if is_queued else len(history)))

        def received(data):
            if host.incarnation != incarnation:
                return
            lines = iter(data.splitlines())
            for line in lines:
                reply, answered = _reply(line, lines), places.popleft()
                self.world.log(host.name, f"client {client} gets {str(reply)[-100:]}")
                replies = reply if isinstance(reply, list) else [reply] * len(answered)
                for place, each in zip(answered, replies, strict=True):
                    history[place] = _answered(history[place], each, self.world.now)
                    self.outcomes[history[place].outcome.name.lower()] += 1
                if isinstance(reply, list) and history[answered[0]].kind is Kind.LIST:
                    self._views.append({history[place].key: history[place].result for place in answered})
                if not places:
                    del self.pending[client]

        host.tasks.start_soon(store_glue.pipeline, host.redis, commands, gap_s, received)

    def host_down(self, host):
        self.pending = {client: each for client, each in self.pending.items() if each is not host}

    def check(self):
        history = [operation for each in self.histories for operation in each]
        for model, use in ((AppendList, b"l"), (Register, b"r")):
            verdict = check([each for each in history if each.key.endswith(use)], model)
            if verdict.answer is not Answer.LINEARIZABLE:
                raise Violation(str(verdict))
        for view in self._views:
            for value in sorted(
                self._together.keys() & {value for values in view.values() for value in values}
            ):
                if not all(value in view[key] for key in self._together[value] if key in view):
                    raise Violation(f"not atomic: MGET has found {value} in only some of {[*view]}")
        for each in self.histories:
            check_list_order(each)
            check_own_registers(each)


def _reply(line, lines):
    if line.startswith(b"*"):
        return [_reply(next(lines), lines) for _ in range(int(line[1:]))]
    return None if line == b"$-1" else next(lines) if line.startswith(b"$") else line


def _operations(command, now):
    name, *words = command
    if name in (b"GET", b"MGET", b"DEL"):
        kind = Kind.DELETE if name == b"DEL" else Kind.LIST if words[0].endswith(b"l") else Kind.GET
        pairs = [(key, None) for key in words]
    else:
        kind = {b"APPEND": Kind.APPEND, b"SETNX": Kind.SWAP}.get(name, Kind.PUT)
        pairs = zip(words[::2], words[1::2], strict=True)
    return [Operation(kind, now, inf, value, outcome=Outcome.UNKNOWN, key=key) for key, value in pairs]


def _answered(operation, reply, now):
    if reply is not None and reply.startswith(b"-"):
        if not reply.startswith((b"-UNKNOWN", *NOT_APPLIED)):
            raise Violation(f"unexpected reply {reply} to {operation}")
        certain = reply.startswith(NOT_APPLIED)
        return attrs.evolve(operation, outcome=Outcome.FAILED if certain else Outcome.UNKNOWN)
    result = reply if operation.kind in READS else None
    if operation.kind is Kind.APPEND:
        result = int(reply[1:]) // VALUE_BYTES - 1
    elif operation.kind is Kind.SWAP:
        result = reply == b":1"
    elif operation.kind is Kind.LIST:
        result = tuple(reply[at : at + VALUE_BYTES] for at in range(0, len(reply or b""), VALUE_BYTES))
    return attrs.evolve(operation, returned=now, result=result, outcome=Outcome.DONE)


def check_list_order(history):
    """One client's successful commands on a list take effect in the order in which it sent them."""
    lengths = Counter()
    for each in history:
        if each.outcome is Outcome.DONE and each.key.endswith(b"l"):
            found = each.result if each.kind is Kind.APPEND else len(each.result)
            if found < lengths[each.key]:
                raise Violation(f"pipeline order: {each} overtook an earlier command")
            lengths[each.key] = found + (each.kind is Kind.APPEND)


def check_own_registers(history):
    """A key's only writer reads the last write that it sent. One with an unknown outcome may apply late."""
    last, unknown = {}, defaultdict(set)
    for each in history:
        key = each.key
        if not key[-1:].isdigit():
            continue
        if each.kind is Kind.PUT and each.outcome is Outcome.UNKNOWN:
            unknown[key].add(each.argument)
        elif each.kind is Kind.PUT and each.outcome is Outcome.DONE:
            last[key] = each.argument
        elif each.outcome is Outcome.DONE and each.result != last.get(key):
            if each.result not in unknown[key]:
                raise Violation(f"pipeline order: {each} should have read {last.get(key)}")
            unknown[key].remove(each.result)
            last[key] = each.result
