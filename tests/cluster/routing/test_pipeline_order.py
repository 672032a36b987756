"""Pipelined requests keep their order while ranges split and merge, whatever the host learns when.

The batcher and the range map are real. Batches wait in a list that the test serves in any order.
"""

from collections import defaultdict
from itertools import count
from random import Random

import pytest

from multiraft.cluster.routing import batching
from multiraft.cluster.routing.batching import Batcher, Order, Routed
from multiraft.cluster.routing.range_map import Range, RangeMap
from multiraft.engine.groups import admission
from multiraft.errors import ProposalDropped
from tests.groups.passes import Passes

LETTERS = [bytes([letter]) for letter in b"abcdefgh"]


class Write(Routed):
    def __init__(self, keys, value):
        self.keys, self.value, self.outcomes = keys, value, []
        self.key, self.size, self.write, self.alone, self.stream = min(keys), 1, True, False, None
        self.span = (min(keys), max(keys) + b"\0") if len(keys) > 1 else None
        self.urgent, self.listening, self.ticket = False, True, None
        self.waiter, self.resolve, self.fail = self, self.outcomes.append, self.outcomes.append


class World:
    def __init__(self):
        self.groups, self.ids = {b"": 1}, count(2)
        self.map = RangeMap(self)
        self.passes = Passes()
        self.admission = admission.Admission(self.passes)
        self.batcher = Batcher(self.map, self, self.admission)
        self.batches, self.written = [], defaultdict(list)
        self.send = self.batches.append

    def schedule_flush(self):
        pass

    def look_up(self, key):
        start = max(each for each in self.groups if each <= key)
        return Range(
            self.groups[start], start, min((each for each in self.groups if each > key), default=None)
        )

    def split_or_merge(self, at):
        if self.groups.pop(at, None) is None:
            self.groups[at] = next(self.ids)

    def write(self, order, value, *keys):
        self.batcher.submit(request := Write(keys, value), order)
        return request

    def serve(self, at=0):
        """As a range does. A request that was sent for several ranges is a transaction."""
        self.batcher.flush()
        batch, stopped = self.batches.pop(at), set()
        for request in batch.requests:
            is_wide = request.span and not batch.range.covers(*request.span)
            moved = [each for each in map(self.look_up, request.keys) if each.group != batch.range.group]
            if request.stream in stopped or (moved and not is_wide):
                stopped.add(request.stream)
                for each in moved[:1]:
                    self.map.update(each)
                self.batcher.retry(request)
            else:
                for key in request.keys:
                    self.written[key].append(request.value)
                self.batcher.finish(request, None)


def is_ordered(seed, limits=()):
    """With `limits`, pipelines wait for admission, and some callers leave."""
    random, world, wanted, requests = Random(seed), World(), defaultdict(list), []
    orders = [Order() for _ in range(3)]
    for _ in range(10_000):
        if limits and random.random() < 0.3:
            world.admission.limit = random.choice(limits)
            world.passes.time += 0.02
            world.admission.look(world.passes.time, False)
            if requests and random.random() < 0.2:
                random.choice(requests[-8:]).listening = False
        what = random.random()
        if what < 0.4 and len(requests) < 75:
            client, letters = random.randrange(3), random.sample(LETTERS, random.choice([1, 1, 1, 2]))
            keys = [b"%b%d" % (letter, client) for letter in letters]
            for key in keys:
                wanted[key].append(len(requests))
            requests.append(world.write(orders[client], len(requests), *keys))
        elif 0.4 < what < 0.5:
            world.split_or_merge(random.choice(LETTERS))
        elif 0.5 < what < 0.6:
            world.map.update(world.look_up(random.choice(LETTERS)))
        elif what < 0.8:
            world.batcher.flush()
        elif world.batches:
            world.serve(random.randrange(len(world.batches)))
        elif len(requests) == 75 and not world.batcher.pending_bytes:
            break
    dropped = [each for each in requests if [*map(type, each.outcomes)] == [ProposalDropped]]
    for request in dropped:
        for key in request.keys:
            wanted[key].remove(request.value)
    return (
        all(world.written[key] == wanted[key] for key in wanted)
        and all(not each.listening if each in dropped else each.outcomes == [None] for each in requests)
        and not (world.admission.waiting or world.admission.running)
    )


@pytest.mark.slow
def test_writes_of_a_client_take_effect_once_and_in_order():
    assert [seed for seed in range(500) if not is_ordered(seed)] == []


@pytest.mark.slow
def test_they_do_so_while_they_wait_for_admission(monkeypatch):
    monkeypatch.setattr(admission, "LAPSE_S", 1e6)  # which would hide a request that never ends
    assert [seed for seed in range(200) if not is_ordered(seed, limits=(1, 1, 2, 5))] == []


def test_a_held_write_is_dropped_when_its_caller_leaves_and_is_not_overtaken():
    world, order = World(), Order()
    world.admission.limit = 1
    requests = [world.write(order, number, b"a") for number in range(4)]
    requests[1].listening = False
    world.admission.limit = 100
    world.write(order, 4, b"a")
    world.serve()
    assert world.written[b"a"] == [0]
    world.admission.look(0.0, False)
    world.serve()
    assert world.written[b"a"] == [0, 2, 3, 4]
    assert [*map(type, requests[1].outcomes)] == [ProposalDropped]


def test_order_is_lost_if_pipelines_ignore_changes_of_the_range_map(monkeypatch):
    monkeypatch.setattr(RangeMap, "epoch", property(lambda _: 0, lambda *_: None), raising=False)
    assert not all(map(is_ordered, range(100)))


def test_a_slow_range_holds_up_only_what_was_sent_to_it():
    world, order = World(), Order()
    world.split_or_merge(b"m")
    for number in range(2):
        world.write(order, number, b"a")
        world.write(order, number, b"x")
        world.serve(1)
    assert (world.written, len(world.batches)) == ({b"x": [0, 1]}, 1)


def test_a_returned_write_stays_ahead_when_its_range_takes_the_key_back():
    world, order = World(), Order()
    world.write(order, 1, b"x")
    world.split_or_merge(b"m")
    world.serve()
    world.split_or_merge(b"m")
    world.map.update(world.look_up(b"x"))
    world.write(order, 2, b"a", b"x")
    while order.active:
        world.serve(-1)
    assert world.written[b"x"] == [1, 2]


def test_pending_requests_are_bounded(monkeypatch):
    monkeypatch.setattr(batching, "PENDING_BYTES_MAX", 1)
    world = World()
    first, second = (world.write(None, number, b"a") for number in range(2))
    world.serve()
    assert (first.outcomes, [*map(type, second.outcomes)]) == ([None], [ProposalDropped])


def test_the_backlogs_of_some_ranges_leave_room_for_another(monkeypatch):
    monkeypatch.setattr(batching, "PENDING_BYTES_MAX", 80 * (batching.REQUEST_BYTES + 1) - 1)
    world = World()
    for at in (b"b", b"c", b"d"):
        world.split_or_merge(at)
    for _ in range(2):
        taken = [
            sum(not world.write(None, 0, key).outcomes for _ in range(100))
            for key in (b"a", b"b", b"c", b"d")
        ]
        assert taken == [80 + 9, 5, 3, 2]
        while world.batcher.pending_bytes:
            world.serve()


def test_a_key_whose_range_is_found_through_another_key_gets_one_stream():
    world, order = World(), Order()
    for value, key in enumerate([b"f", b"g", b"f"]):
        world.write(order, value, key)
    world.batcher.flush()
    (batch,) = world.batches
    world.batches.clear()
    world.split_or_merge(b"e")
    world.map.update(world.look_up(b"a"))
    real, world.look_up = world.look_up, lambda key: None if key == b"f" else real(key)
    for request in batch.requests:
        world.batcher.retry(request)
    world.look_up = real
    while world.batches or world.batcher.unsent:
        world.serve(-1)
    assert world.written[b"f"] == [0, 2]
