"""The function that the hosts of bench_postgres.py load."""

from multiraft.ranges import Item, function


@function("bench_add")
def add(item: Item, amount: int) -> int:
    total = int(item.value or 0) + amount
    item.value = b"%d" % total
    return total
