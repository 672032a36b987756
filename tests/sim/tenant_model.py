"""The state machine of `tenants.py`, and the record of what its replicas did first.

Each key has a list of proposals. The list's *life* is the group that `create_range` made for the key. It
stays the same through splits, merges and moves, and ends with a drop.
"""

from collections import Counter, defaultdict
from math import inf

import cbor2

from multiraft.interfaces import StateMachine
from multiraft.testing.simulator.world import Violation
from multiraft.types import KeyRange
from tests.sim.machines import State
from tests.sim.sizes import stored_bytes

KEYS = (b"a", b"b", b"c", b"d")


class Lists(StateMachine):
    """Results are `[life, place, group, index]`. Queries return `{key: [life, *proposals]}`."""

    def __init__(self, host, group):
        self._host, self._group, self._model = host, group, host.fleet.model
        self.lists = {key: [group] for key in KEYS}
        self.blocking = host.plan.blocking

    def apply(self, entries):
        results = []
        for entry in entries:
            key = entry.data[:1]
            if key not in self.key_range:
                raise Violation(f"group {self._group} has {self.key_range}, and applies {entry.data}")
            self.lists[key].append(entry.data)
            self._model.applied(self._group, entry, self.lists[key])
            results.append([self.lists[key][0], len(self.lists[key]) - 1, self._group, entry.index])
        return results

    def query(self, bounds):
        if missing := [key for key in KEYS if key in (self.key_range or ()) and key not in self.lists]:
            raise Violation(f"group {self._group} has {self.key_range} without the state of {missing}")
        keys = [key for key in self.lists if key in (self.key_range or ())]
        return {key: [*self.lists[key]] for key in keys if bounds is None or key in KeyRange(*bounds)}

    def snapshot(self):
        return self._padded(self.query(None))

    def canonical_state(self):
        return [cbor2.dumps(self.query(None))]

    def _padded(self, state):
        return [cbor2.dumps([state, bytes(stored_bytes(self._host.plan.state_bytes(self._group)))])]

    def restore(self, chunks):
        self.lists, _ = cbor2.loads(b"".join(chunks))

    def check_split(self, _):
        pass

    check_merge = check_split

    def split(self, entry, right):
        fleet = self._host.fleet
        if right is not None:
            right.lists = {key: self.lists.pop(key) for key in [*self.lists] if key >= entry.data}
            if right._group not in fleet.invariants.groups:
                fleet.splits._begin(self._host, self._group, right._group, entry, State())
                self._model.split_at[right._group] = entry.data
                self._model.split_from[right._group] = right.lists[entry.data][0]
                self._model.happened(("split", entry.data))
        self._model.turns[self._group].add(entry.index)

    def merge(self, entry, right):
        self.lists |= right.query(None)
        self._model.turns[self._group].add(entry.index)
        if right._group not in self._host.fleet.merges.merged:
            self._host.fleet.merges._end(self._group, right._group, State())
            self._model.happened(("merge", right.key_range.start))


class ListsWithReceipts(Lists):
    """Stores its receipts itself, as a durable machine does: in the same batch as the entries."""

    def __init__(self, host, group):
        super().__init__(host, group)
        self.receipts = {}

    def apply(self, entries):
        results = super().apply(entries)
        for entry, result in zip(entries, results, strict=True):
            if receipt := entry.receipt(result):
                self.receipts[receipt.id] = [receipt.key, receipt.data]
        return results

    def find_receipt(self, receipt_id):
        return self.receipts.get(receipt_id, [None, None])[1]

    def snapshot(self):
        return self._padded([self.query(None), self.receipts])

    def restore(self, chunks):
        (self.lists, self.receipts), _ = cbor2.loads(b"".join(chunks))

    def split(self, entry, right):
        super().split(entry, right)
        moved = {
            id_: self.receipts.pop(id_) for id_, (key, _) in [*self.receipts.items()] if key >= entry.data
        }
        if right is not None:
            right.receipts = moved

    def merge(self, entry, right):
        super().merge(entry, right)
        self.receipts |= right.receipts


def machine_type(plan):
    return ListsWithReceipts if plan.seed % 3 == 2 else Lists


class Model:
    def __init__(self, fleet):
        self._fleet = fleet
        self.now = 0
        """Counts creations and drops."""
        self.lives = {key: {} for key in KEYS}
        """By key and life: when it began and when it ended."""
        self.lists = defaultdict(list)
        """By key and life."""
        self.vouched = Counter()
        """By key and life: the length that a client has seen."""
        self.logs = defaultdict(dict)
        """By group and index."""
        self.turns = defaultdict(set)
        """By group: the indexes of its splits and merges."""
        self.split_at, self.seals = {}, defaultdict(list)
        self.split_from = {}
        """By group: the life of its first key when it was split off."""
        self.forced = set()
        """Keys of forced drops. Hosts that are cut off may go on serving them."""
        self.follows = {}
        """By proposal: the later ones for its key in the same call."""
        self.possible, self.effects = Counter(), Counter()
        """By effect: the calls for it that were not refused, and how often it happened."""

    # --- what the cluster does ---------------------------------------------------------------------

    def created(self, group, keys):
        self.now += 1
        for key in filter(keys.__contains__, KEYS):
            if self.life(key) is not None:
                raise Violation(f"group {group} is created for {key}, which has a range")
            self.lives[key][group] = [self.now, inf]

    def dropped(self, keys):
        self.now += 1
        for key in filter(keys.__contains__, KEYS):
            if (life := self.life(key)) is not None:
                self.lives[key][life][1] = self.now

    def life(self, key):
        return next((life for life, (_, end) in self.lives[key].items() if end == inf), None)

    def applied(self, group, entry, items):
        key, (life, *names) = entry.data[:1], items
        known = self.lists[key, life]
        if life not in self.lives[key]:
            raise Violation(f"group {group} applies {entry.data} to a state that it was never given")
        if entry.index not in self.logs[group]:
            once = entry.data.partition(b"/")[0]  # what follows differs between uses of an idempotency key
            if any(
                each.partition(b"/")[0] == once or each in self.follows.get(entry.data, ()) for each in known
            ):
                raise Violation(f"group {group} applies {entry.data} twice or out of order: {known[-9:]}")
            known.append(entry.data)
            self.happened(entry.data, once=False)
        if self.logs[group].setdefault(entry.index, entry.data) != entry.data or names != known[: len(names)]:
            raise Violation(f"replicas of group {group} differ at {entry.index}: {names[-9:]}, {known[-9:]}")

    def happened(self, effect, *, once=True):
        """A call that was refused has no effect. A keyed one may have it again in a new range."""
        self.effects[effect] = self.effects[effect] + 1 if once else 1
        self._check_possible(effect)

    # --- what clients are told ---------------------------------------------------------------------

    def refused(self, effect):
        self.possible[effect] -= 1
        self._check_possible(effect)

    def _check_possible(self, effect):
        if self.effects[effect] > self.possible[effect]:
            raise Violation(f"{effect} took effect, although its caller was told that it never would")

    def begin(self):
        """What a call that starts now has to see."""
        return self.now, self.vouched.copy()

    def acknowledged(self, data, result, since):
        key, (life, place, group, index) = data[:1], result
        if self.lists[key, life][place - 1 : place] != [data] or self.logs[group].get(index) != data:
            raise Violation(f"{data} is acknowledged with {result}, where it is not")
        committed = self._fleet.invariants.groups[group].committed
        if any(at < index and committed[at][0] == term for at, term in self.seals[group]):
            raise Violation(f"{data} is acknowledged by group {group}, which was dropped before {index}")
        self._vouch(key, life, place, since)

    def read(self, key, items, since):
        """`since` is None for a stale read."""
        life, *names = items
        if life not in self.lives[key] or names != self.lists[key, life][: len(names)]:
            raise Violation(f"a read of {key} saw a state that never was: {items[-9:]}")
        if since is not None:
            if len(names) < since[1][key, life]:
                raise Violation(f"a read of {key} saw {len(names)} of {since[1][key, life]} known proposals")
            self._vouch(key, life, len(names), since)

    def _vouch(self, key, life, count, since):
        if self.lives[key][life][1] <= since[0] and key not in self.forced:
            raise Violation(f"a range that was dropped before the call answers for {key}")
        self.vouched[key, life] = max(self.vouched[key, life], count)

    def had_range(self, key, since):
        return (life := self.life(key)) is not None and self.lives[key][life][0] <= since[0]

    def absent(self, key, since):
        if self.had_range(key, since):
            raise Violation(f"{key} is said to have no range, and had one all the time")
