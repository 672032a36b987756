"""The process that runs scripts: whatever one does, the host goes on, and so does the next script."""

from __future__ import annotations

import resource
import sys
from contextlib import closing

import pytest

from multiraft.errors import ProposalDropped
from multiraft.kv.redis.sandbox import TOO_MUCH, Sandboxes
from multiraft.ranges import TransactionTooLarge

pytest.importorskip("lupa", reason="the extra `scripts` is not installed")
pytestmark = pytest.mark.slow
FIELDS = [b"%d" % each for each in range(2000)]


@pytest.fixture
async def sandboxes():
    with closing(Sandboxes()) as sandboxes:
        yield sandboxes


async def run(sandboxes, source):
    async def answer(_, words):
        return b"x" * (5 << 20) if words[0] == b"get" else FIELDS

    return await sandboxes.run([source.encode(), b"digest", False, [b"a", b"b", b"c"], []], answer)


def start_with(monkeypatch, statement):
    """Have new processes execute `statement` first."""
    program = f"import resource; from multiraft.kv.redis.lua import process; {statement}; process.main()"
    monkeypatch.setattr(
        "multiraft.kv.redis.sandbox.python_command", lambda _: [sys.executable, "-c", program]
    )


@pytest.mark.parametrize(
    "source",
    [
        "while true do pcall(function() while true do end end) end",
        "return string.find(string.rep('a', 100000), string.rep('a*', 30) .. 'b')",
        "local t = {1} for i = 1, 60 do t = {t, t} end return t",
    ],
)
async def test_a_script_that_runs_too_long_is_stopped(sandboxes, monkeypatch, source):
    with monkeypatch.context() as patch:
        start_with(patch, "process.CPU_S_MAX, process.ELAPSED_S_MAX = 0.4, 600")
        with pytest.raises(TransactionTooLarge, match=TOO_MUCH):
            await run(sandboxes, source)
    assert await run(sandboxes, "return 6") == b":6\r\n"


@pytest.mark.parametrize(
    "source",
    [
        "local t = {} for i = 1, 100 do t[i] = string.rep(i, 10000000) end",
        "local t = {} for i = 1, 100 do t[i] = redis.call('get', KEYS[2]) .. i end",
        "local t = {} while true do t[#t + 1] = redis.call('hgetall', KEYS[3]) end",
    ],
)
async def test_a_script_that_takes_too_much_is_stopped(sandboxes, source):
    with pytest.raises(TransactionTooLarge, match=TOO_MUCH):
        await run(sandboxes, source)
    assert await run(sandboxes, "return 6") == b":6\r\n"


async def test_metamethods_of_a_reply_do_not_run(sandboxes):
    assert await run(sandboxes, "return setmetatable({}, {__index = function() return 1 end})") == b"*0\r\n"


async def test_a_host_without_files_to_spare_says_so(sandboxes):
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, before[1]))
    try:
        with pytest.raises(ProposalDropped, match="Too many open files"):
            await run(sandboxes, "return 1")
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


async def test_a_process_that_was_killed_is_replaced(sandboxes):
    assert await run(sandboxes, "return 1") == b":1\r\n"
    sandboxes._idle[0].popen.kill()
    sandboxes._idle[0].popen.wait()
    assert await run(sandboxes, "return 2") == b":2\r\n"


async def test_lua_limits_its_own_memory_where_the_system_refuses_to(sandboxes, monkeypatch):
    start_with(monkeypatch, "resource.setrlimit = lambda *_: int('refused')")
    with pytest.raises(TransactionTooLarge, match=TOO_MUCH):
        await run(sandboxes, "local t, s = {}, string.rep('x', 1e7) for i = 1, 30 do t[i] = i .. s end")
    assert await run(sandboxes, "return #redis.call('hgetall', 'a')") == b":2000\r\n"


async def test_earlier_scripts_do_not_count_against_the_memory_limit(sandboxes):
    source = "local s, t = ('x'):rep(1e6), {} for i = 1, 60 do t[i] = s .. i end return #t"
    for _ in range(6):
        assert await run(sandboxes, source) == b":60\r\n"
