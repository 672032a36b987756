"""One range's leader under the faults of docs/spec/Effects.tla, with the real forecast and guards.

Entries wait in the log, lose their place in elections, and are refused for reasons hidden from the leader.
Whenever apply accepts what the leader recorded, the calls run again on the real state and must do the same.
"""

from collections import Counter
from itertools import count
from random import Random

from multiraft.ranges import Abort, function
from multiraft.ranges.machine import apply, evaluator
from multiraft.ranges.machine.machine import RangeMachines
from multiraft.ranges.model import commands as c
from multiraft.ranges.model.functions import by_name
from multiraft.ranges.model.outcomes import ABORTED, AGAIN, Rejected, code_of
from multiraft.ranges.state.cleaner import Cleaner
from multiraft.ranges.state.shared import SharedState
from multiraft.testing.simulator.rows import RowDisk
from multiraft.types import Entry, KeyRange

SCENES = ("calm", "chain", "elections", "expiry", "intents", "shapes", "mixed", "lagging")


class Inexact(AssertionError):
    pass


@function("step")
def step(item, how, number):
    fields, name = item.fields, b"%d" % (number % 7)
    seen = [
        item.value,
        item._version and item.mark,
        item.now_ms,
        item.expires_ms,
        len(fields),
        fields.get(name),
    ]
    seen += fields.scan(), fields.scan(b"2", b"6", limit=2, reverse=True)
    if how == "fail":
        raise Abort(seen)
    if how == "add":
        fields.put(name, b"%d" % number)
    elif how == "remove":
        fields.delete(name)
    elif how == "delete":
        item.delete()
    elif how == "expire":
        item.value, item.expires_ms = b"%d" % number, item.now_ms + number % 3
    elif how == "grow":
        old = (item.value or b"").ljust(1100)[-1200:]
        item.value = old[:number] + name + old[number:]
    return seen


def compare_with_apply(patch):
    """Returns a count of the evaluations that were accepted."""
    calls, accepted = {}, Counter()
    real_body, real_run = evaluator.evaluated_body, apply._run

    def evaluated_body(body, *rest):
        made = real_body(body, *rest)
        calls[made.data] = body.calls
        return made

    def outcome(*arguments):
        try:
            return real_run(*arguments)
        except Rejected as rejected:
            if rejected.code != ABORTED:
                raise
            return rejected.outcome
        except ValueError as error:
            raise Inexact(error) from None

    def run(machine, pending, id_, body, *rest):
        found = outcome(machine, pending, id_, body, *rest)
        if body.evaluation is not None:
            machine.keys.switched = False
            wanted = outcome(machine, pending, id_, c.body_of(calls[body.data]), *rest)
            machine.keys.switched = True
            if _comparable(found) != _comparable(wanted):
                raise Inexact(f"the leader recorded {found}, but apply would give {wanted}")
            accepted["calls"] += 1
        if type(found) is list:
            raise Rejected(*found)
        return found

    patch.setattr(evaluator, "evaluated_body", evaluated_body)
    patch.setattr(apply, "_run", run)
    return accepted


def _comparable(outcome):
    return outcome if type(outcome) is list else (outcome[0], sorted(outcome[1]), outcome[2])


class Leader:
    def __init__(self, seed, scene):
        self.random, self.scene, self.numbers = Random(seed), scene, count(2)
        rows = RowDisk(self.random).rows
        cleaner = Cleaner(rows)
        vars(cleaner)["_add"] = lambda _: None
        self.machines = RangeMachines(lambda: SharedState(rows, cleaner), by_name([step]))
        self.machine, self.right = self.machines(1), None
        self.machine.key_range = KeyRange()
        self.term = self.now = 1
        self.log = []
        """The entries that are not applied yet, each with its original."""
        self.applied = []
        self.attempt = self.new_id()
        self.propose(c.Expire(b"a"))
        self.apply()

    def has(self, scene, chance):
        return self.scene in (scene, "mixed") and self.random.random() < chance

    def new_id(self):
        return next(self.numbers).to_bytes(4)

    def call(self):
        pick, number = self.random.choice, next(self.numbers)
        key = pick([b"a", b"b", b"b", b"b"])
        if self.random.random() < 0.25:
            return ".put", key, b"%d" % number
        if self.has("mixed", 0.1):
            return ".effect", key, False, b"", 0, 0, 1, pick([True, False]), [b"1"], [b"%d" % number]
        how = pick(["add"] * 6 + ["remove", "delete", "fail", "look", "grow"])
        return "step", key, "expire" if self.has("expiry", 0.3) else how, number

    def request(self):
        calls, checks = [self.call() for _ in range(self.random.choice([1, 1, 1, 2]))], []
        if self.has("chain", 0.15):
            checks = [(b"x", b"y", 0, 1)]  # fails, but the forecast does not look at spans
        elif self.has("chain", 0.15):
            checks = [(b"c", 0)]  # the forecast may be wrong either way
        return calls[0][1:] if calls[0][0] == ".put" and not checks else c.body_of(calls, checks)

    def command(self):
        pick = self.random.choice
        if self.has("chain", 0.15):
            body = c.body_of([(".put", b"c", pick([b"", None]))], [(b"x", b"y", 0, pick([0, 1, 1]))])
            return c.Write(b"a", 0, self.new_id(), [], [body])
        if self.has("expiry", 0.3):
            self.now += 1
            return c.Sweep(b"a", self.now, [b"b"] * pick([0, 1]))
        if self.has("expiry", 0.1):
            return pick([c.Sweep(b"a", self.now + 2001, []), *[c.Rewind(b"a", self.now - 1)] * 3])
        if self.has("expiry", 0.2):  # barred, so it does not advance the time
            self.propose(c.Settle(b"a", id_ := self.new_id()))
            return c.Write(b"a", self.now + 1, id_, [], [self.request()])
        if self.has("intents", 0.2):
            return c.Prepare(b"a", self.now, self.attempt, b"a", "", b"", c.body_of([self.call()]), [])
        if self.has("intents", 0.25):
            id_, self.attempt = self.attempt, self.new_id()
            if pick([True, False]):
                self.propose(c.Write(b"a", self.now, id_, [], [c.body_of([self.call()])], None, []))
            return c.Resolve(b"a", id_, pick([True, False]))
        if self.has("mixed", 0.03):
            return c.Write(b"a", 0, self.new_id(), [], [c.Clear(b"a")])
        requests = [self.request() for _ in range(pick([1, 2, 2, 3]))]
        streams = [pick([0, 1]) for _ in requests] if self.has("mixed", 0.5) else None
        return c.Write(b"a", self.now, self.new_id(), [], requests, streams)

    def propose(self, *commands):
        self.append([c.encode(each, c.FORMAT_EFFECTS) for each in commands])

    def append(self, payloads):
        def tail(first):
            return [(at, each[0]) for at, each in enumerate(self.log, applied + 1) if each and at >= first]

        applied, hook = self.machine.seen, self.machine._leader_hook
        made = hook.evaluate(payloads, applied + len(self.log) + 1, self.term, applied, 1 << 20, tail)
        self.log += zip(made, payloads, strict=True)

    def elect(self):
        keep = self.random.randint(0, len(self.log))
        self.log, lost, self.term = self.log[:keep], self.log[keep + 1 :], self.term + 1
        self.propose(c.Write(b"a", 0, self.new_id(), [], [(b"b", self.new_id())]))
        for entry in filter(None, lost):
            self.propose_again(*entry)

    def elect_lagging(self, behind):
        """The new leader has the whole log, but has applied less of it."""
        known = max(1, len(self.applied) - behind)
        self.machine, self.log, self.applied = self.machines(next(self.numbers)), self.applied + self.log, []
        for _ in range(known):
            self.apply()

    def meet_a_lagging_leader(self):
        """It guesses wrongly about an entry on which the old leader has built already. Rare by chance."""

        def write(*requests):
            bodies = [
                c.body_of([("step", key, "add", next(self.numbers))], checks) for key, *checks in requests
            ]
            self.propose(c.Write(b"a", 1, self.new_id(), [], bodies))

        write([b"b"], [self.random.choice([b"b", b"c"]), (b"x", b"y", 0, 1)])
        self.apply()
        write([b"b", (b"c", 0)])
        write([b"b"])
        self.elect_lagging(1)
        write([b"b"])

    def propose_again(self, _logged, original):
        self.append([original])

    def apply(self):
        machine, entry, index = self.machine, self.log.pop(0), self.machine.seen + 1
        self.applied.append(entry)
        if entry:
            (outcomes,) = machine.apply([Entry(index, 1, entry[0])])
            if self.scene == "calm" and AGAIN in map(code_of, outcomes or ()):
                raise Inexact("a call was sent back although nothing was refused")
            if self.right is not None:
                write = c.encode(c.Write(b"b", 0, self.new_id(), [], [(b"b", self.new_id())]))
                self.right.apply([Entry(self.right.seen + self.random.choice([1, 1, 3]), 1, write)])
        elif self.right is None:
            self.right = self.machines(next(self.numbers))
            machine.key_range, self.right.key_range = KeyRange(b"", b"b"), KeyRange(b"b")
            machine.split(Entry(index, 1, b""), self.right)
        else:
            machine.key_range = KeyRange()
            machine.merge(Entry(index, 1, b""), self.right)
            self.right = None

    def run(self, steps=60):
        if self.scene == "lagging":
            self.meet_a_lagging_leader()
        for _ in range(steps):
            if len(self.log) > self.random.randrange(7):
                self.apply()
            elif self.has("elections", 0.15) or self.has("calm", 0.05):
                self.elect()
            elif self.scene == "chain" and self.random.random() < 0.2:
                self.elect_lagging(self.random.randint(1, 3))
            elif self.has("shapes", 0.3):
                self.log.append(None)
            else:
                self.propose(*[self.command() for _ in range(self.random.choice([1, 1, 2]))])
