"""What the tests of `multiraft bench` give it as --workload and --machines."""

import asyncio
import os
import signal
import time
from contextlib import suppress

from multiraft.cli.lab.bench_host import Counter
from multiraft.ranges import function

_has_started = []


class Slow(Counter):
    blocking = True

    def __init__(self, _group):
        super().__init__()

    def apply(self, entries):
        time.sleep(0.2)
        return super().apply(entries)


@function("double")
def double(item, number):
    item.value = b"%d" % (2 * number)
    return 2 * number


async def call_double(db, n):
    assert await db.call(double, b"%d" % n, n) == 2 * n


async def journalled_setup(_db):
    with open(os.environ["JOURNAL"], "a") as file:  # noqa: ASYNC230
        file.write("setup\n")


async def journalled(db, n):
    """Fails now and then, and writes down what became of each call. The second run kills a host."""
    if not _has_started and n > 1:
        with suppress(ProcessLookupError):
            os.kill(int(os.environ["VICTIM"]), signal.SIGKILL)
    _has_started.append(True)
    began, outcome = time.perf_counter(), "ok"
    try:
        if n % 10 == 3:
            raise KeyError(n)  # noqa: TRY301
        await db.put(b"%d" % n, b"")
        await asyncio.sleep(1.5 * (n == 20))
    except Exception as error:
        outcome = type(error).__name__
        raise
    finally:
        with open(os.environ["JOURNAL"], "a") as file:  # noqa: ASYNC230
            file.write(f"{n} {outcome} {time.perf_counter() - began}\n")
    return "even" if n % 2 == 0 else None


async def blocking(_client, _n):
    time.sleep(0.005)  # noqa: ASYNC251
