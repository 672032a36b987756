"""Fuzz one parser with seeded mutations of valid inputs: python -m tests.fuzz.mutations TARGET SECONDS"""

import random
import sys
import time

from tests.fuzz.targets import TARGETS

TOKENS = [
    b"",
    b"\0",
    b"\r\n",
    b"\n",
    b" ",
    b"-1",
    b"9" * 20,
    b"\xff" * 8,
    b"\x1b" + b"\xff" * 8,
    b"\xf9\x7c\0",
]
"""Among them the largest CBOR integer, and infinity."""


def mutations(seeds, count):
    yield from seeds
    source = random.Random(1)
    for _ in range(count):
        data = bytearray(source.choice(seeds))
        for _ in range(source.choice((1, 1, 2, 4))):
            token = source.choice((source.choice(TOKENS), source.randbytes(1)))
            at = source.randrange(len(data) + 1)
            data[at : at + source.choice((0, 1, len(token), len(token)))] = token
        yield bytes(data)


if __name__ == "__main__":
    (target, seeds), end = TARGETS[sys.argv[1]], time.monotonic() + float(sys.argv[2])
    for tried, data in enumerate(mutations(seeds, sys.maxsize), 1):
        try:
            target(data)
        except Exception as error:
            error.add_note(f"input: {data.hex()}")
            raise
        if time.monotonic() > end:
            sys.stdout.write(f"{tried} inputs passed\n")
            break
