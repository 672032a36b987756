"""A caller's mistake fails its request, and the host keeps running."""

import asyncio
from contextlib import suppress
from email.mime.text import MIMEText

import cbor2
import pytest

from multiraft import MultiraftError, OutcomeUnknown
from multiraft.engine.groups.later import Later
from multiraft.ranges import FunctionFailed, Seen, function, open_database
from tests.ranges.hosts import add, config

pytestmark = pytest.mark.slow


@function("fail")
def fail(item, how):
    item.value = b"1"
    if how == "unprintable":
        raise KeyError(10**5000)
    if how == "mail":
        return MIMEText("decodes to a class that CBOR cannot encode")
    if how == "base exception":
        raise asyncio.CancelledError
    return cbor2.CBORTag(28, [cbor2.CBORTag(29, 0)])  # decodes to a list that contains itself


async def test_any_failure_of_a_function_is_rolled_back(tmp_path):
    async with open_database(config(tmp_path), [fail]) as db:
        for how in ("unprintable", "base exception", "cycle"):
            with pytest.raises(FunctionFailed):
                await db.call(fail, b"a", how)
        db.pipeline().put(b"beside", b"1", beside := Later())
        db.pipeline().batch([(fail, b"a", "mail")], failed := Later())
        with pytest.raises(MultiraftError, match="not a CBOR value"):
            await failed
        with suppress(OutcomeUnknown):
            await beside
        assert await db.get(b"beside") == b"1"
        assert await db.get(b"a") is None


async def test_a_malformed_watch_is_refused(tmp_path):
    async with open_database(config(tmp_path), [add]) as db:
        for seen in (Seen(b"a", "1"), Seen(b"a", None), Seen("a", 1), "a"):
            with pytest.raises(TypeError):
                await db.batch([(add, b"a", 1)], watch=[seen])
            with pytest.raises(TypeError):
                await db.wait([seen])
            with pytest.raises(TypeError):
                db.pipeline().batch([(add, b"a", 1)], Later(), watch=[seen])
        assert await db.get(b"a") is None


def test_a_limit_that_is_no_number_is_refused_at_the_declaration():
    with pytest.raises(TypeError, match="max_fields"):
        function("limited", max_fields="10")(add)
