"""An owner that is alone gets a whole limit, and its backlog leaves room for the others."""

from collections import Counter

import trio
from trio.testing import wait_all_tasks_blocked

from multiraft.runtime.shares import Limiter, slots


def test_every_owner_gets_a_part_of_the_reserve():
    places = Limiter(100, reserve=12)
    for _ in range(2):
        taken = [[*iter(lambda owner=owner: places.try_take(owner), None)] for owner in range(30)]
        assert [*map(len, taken)] == [112, 6, 4, 3, 3, 2, 2, 2, 2, 2, 2] + [1] * 19
        for place in (place for own in taken for place in own):
            places.give_back(place)


async def test_waiting_owners_get_free_places_in_turn_and_a_cancelled_one_loses_none():
    places, order, impatient = Limiter(1), [], trio.CancelScope()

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
    places, lines, inside = slots(3), Limiter(share=10), Counter()

    async def stay(owner):
        async with lines.hold(owner), places.hold(owner):
            inside[owner] += 1
            await trio.sleep_forever()

    async with trio.open_nursery() as nursery:
        for owner in "a" * 12 + "bbccdd":
            nursery.start_soon(stay, owner)
            await wait_all_tasks_blocked()
        assert inside == {"a": 4, "b": 1, "c": 1}
        nursery.cancel_scope.cancel()
    assert not any([lines._held, lines._waiting, places._held, places._waiting])


async def test_a_freed_slot_goes_to_the_next_owner_also_if_the_common_ones_are_stuck():
    places, order, go_on = slots(1), [], trio.Event()

    async def work(owner):
        async with places.hold(owner):
            order.append(owner)
            await go_on.wait()

    places.try_take("stuck")
    async with trio.open_nursery() as nursery:
        for owner in "aaabbc":
            nursery.start_soon(work, owner)
            await wait_all_tasks_blocked()
        go_on.set()
    assert "".join(order) == "abcaba"


async def test_the_last_amount_can_exceed_a_share_and_later_ones_wait_in_order():
    window, taken = Limiter(share=10), []

    async def take(amount):
        await window.take("a", amount)
        taken.append(amount)

    async with trio.open_nursery() as nursery:
        for amount in (9, 50, 8, 20, 1):
            nursery.start_soon(take, amount)
            await wait_all_tasks_blocked()
        assert (taken, window.try_take("b", 99)) == ([9, 50], "b")
        for amount, expected in ((9, {9, 50}), (50, {9, 50, 8, 20}), (20, {9, 50, 8, 20, 1})):
            window.give_back("a", amount)
            await wait_all_tasks_blocked()
            assert {*taken} == expected


def test_an_amount_has_to_fit_into_the_reserve():
    reserve = Limiter(reserve=100)
    asked = [("a", 101), ("a", 100), ("b", 51), ("b", 50)]
    assert [reserve.try_take(*each) for each in asked] == [None, "a", None, "b"]
