"""Splits by load happen only where both halves get some of it."""

import random
from itertools import count

import pytest
import trio

from multiraft.cluster.sizing import splitter
from tests.ranges.hosts import one_host
from tests.tiers import variants

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("step", variants([1, -1], in_ci=[1]))
async def test_sequential_keys_cause_no_split_and_scattered_ones_do(tmp_path, monkeypatch, step):
    monkeypatch.setattr(splitter, "LOOK_S", 0.2)
    async with one_host(tmp_path, boundaries=()) as db:
        await db.cluster.configure(split_operations=5, split_after_s=2)
        with trio.move_on_after(4):
            for number in count(1 << 30, step):
                await db.put(number.to_bytes(4), b"")
        assert len(db.cluster.router.table.groups) == 1
        with trio.fail_after(60):
            while len(db.cluster.router.table.groups) == 1:
                await db.put(random.randbytes(4), b"")
