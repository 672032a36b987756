"""The fuzz targets, on seeded mutations of valid inputs."""

import random

import pytest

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


@pytest.mark.slow
@pytest.mark.parametrize("name", TARGETS)
def test_mutated_input_is_parsed_or_refused(name):
    target, seeds = TARGETS[name]
    for data in mutations(seeds, 500 if name == "http" else 3000):
        target(data)
