"""An owner that is alone gets a whole limit, and its backlog leaves room for the others."""

from collections import Counter

import trio
from trio.testing import wait_all_tasks_blocked

from multiraft.runtime.shares import Lines, Places, Slots


def test_every_owner_gets_a_part_of_the_reserve():
    places = Places(100, 12)
    for _ in range(2):
        taken = [[*iter(lambda owner=owner: places.try_take(owner), None)] for owner in range(30)]
        assert [*map(len, taken)] == [112, 6, 4, 3, 3, 2, 2, 2, 2, 2, 2] + [1] * 19
        for place in (place for own in taken for place in own):
            places.give_back(place)


async def test_waiting_owners_get_free_places_in_turn_and_a_cancelled_one_loses_none():
    places, order, impatient = Places(1, 0), [], trio.CancelScope()

    async def wait(owner, scope):
        with scope:
            place = await places.take(owner)
            order.append(owner)
            places.give_back(place)

    first = places.try_take("a")
    async with trio.open_nursery() as nursery:
        for owner in "xaaabbc":
            nursery.start_soon(wait, owner, impatient if owner == "x" else trio.CancelScope())
            await wait_all_tasks_blocked()
        impatient.cancel()
        places.give_back(first)
    assert "".join(order) == "abcaba"
    assert (places.try_take("a"), places.try_take("a")) == (first, None)
    assert not places._waiting


async def test_slots_are_at_most_twice_their_limit_and_lines_leave_nothing_behind():
    slots, lines, inside = Slots(3), Lines(10), Counter()

    async def stay(owner):
        async with lines.enter(owner), slots.hold(owner):
            inside[owner] += 1
            await trio.sleep_forever()

    async with trio.open_nursery() as nursery:
        for owner in "a" * 12 + "bbccdd":
            nursery.start_soon(stay, owner)
            await wait_all_tasks_blocked()
        assert inside == {"a": 4, "b": 1, "c": 1}
        nursery.cancel_scope.cancel()
    assert not lines._lines
