"""A caller's mistake fails its request, and the host keeps running."""

import asyncio

import cbor2
import pytest

from multiraft.ranges import FunctionFailed, Seen, function, open_database
from tests.ranges.hosts import add, config

pytestmark = pytest.mark.slow


@function("fail")
def fail(item, how):
    item.value = b"1"
    if how == "unprintable":
        raise KeyError(10**5000)
    if how == "base exception":
        raise asyncio.CancelledError
    return cbor2.CBORTag(28, [cbor2.CBORTag(29, 0)])  # decodes to a list that contains itself


async def test_any_failure_of_a_function_is_rolled_back(tmp_path):
    async with open_database(config(tmp_path), [fail]) as db:
        for how in ("unprintable", "base exception", "cycle"):
            with pytest.raises(FunctionFailed):
                await db.call(fail, b"a", how)
        assert await db.get(b"a") is None


async def test_a_malformed_watch_is_refused(tmp_path):
    async with open_database(config(tmp_path), [add]) as db:
        for seen in (Seen(b"a", "1"), Seen(b"a", None), Seen("a", 1)):
            with pytest.raises(TypeError):
                await db.batch([(add, b"a", 1)], watch=[seen])
            with pytest.raises(TypeError):
                await db.wait([seen])
        assert await db.get(b"a") is None
