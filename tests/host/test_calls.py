"""Calls from host to host, over real sockets: what came of one is known, or said to be unknown."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from multiraft import (
    ClusterMismatch,
    ConfigError,
    Host,
    HostClosed,
    HostUnreachable,
    OutcomeUnknown,
    open_host,
)
from multiraft.cli.ports import free_ports
from multiraft.engine.groups.later import Later
from multiraft.engine.host.call_frames import WORDS_MAX
from multiraft.engine.host.farewell import CLOSES
from multiraft.messages import Lane
from tests.host.helpers import cluster, config, journals
from tests.transport.proxy import proxied

pytestmark = pytest.mark.slow

MIB = 1 << 20


async def upper(body: bytes) -> bytes:
    await trio.lowlevel.checkpoint()
    return body.upper()


async def test_hosts_answer_each_other_and_themselves_without_a_group(tmp_path: Path) -> None:
    async with cluster(tmp_path, 2) as (a, b):
        a.answer("upper", upper)
        b.answer("upper", upper)
        with trio.fail_after(10):
            assert await a.call(b.address, "upper", b"word") == b"WORD"
            assert await b.call(a.address, "upper", b"") == b""
            assert await a.call(a.address, "upper", b"own") == b"OWN"
            large = bytes(3 * MIB)
            assert await a.call(b.address, "upper", large) == large
        assert a.id != b.id


async def test_a_body_that_is_no_bytes_is_refused_wherever_it_is_to_go(tmp_path: Path) -> None:
    async with cluster(tmp_path, 2) as (a, b):
        a.answer("upper", upper)
        b.answer("upper", upper)
        for host in (a, b):
            with trio.fail_after(10), pytest.raises(TypeError, match="a body must be bytes, not str"):
                await a.call(host.address, "upper", "word")  # type: ignore[arg-type]  # as programs do


async def test_calls_beyond_what_a_link_holds_wait_for_room(tmp_path: Path) -> None:
    async with cluster(tmp_path, 2) as (a, b):
        b.answer("upper", upper)
        body = b"x" * MIB
        answers: list[bool] = []

        async def call() -> None:
            answers.append(await a.call(b.address, "upper", body) == body.upper())

        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                for _ in range(40):  # an outbox holds 16 MiB
                    nursery.start_soon(call)
        assert answers == [True] * 40


async def test_what_was_not_delivered_is_told_apart(tmp_path: Path) -> None:
    async with (
        cluster(tmp_path, 2) as (a, b),
        open_host(config(tmp_path / "c", cluster_id="other"), journals) as c,
    ):
        with trio.fail_after(20):
            with pytest.raises(HostUnreachable, match="no handler is registered for 'nothing'"):
                await a.call(b.address, "nothing", b"")
            with pytest.raises(HostUnreachable, match="no handler is registered for 'nothing'"):
                await a.call(a.address, "nothing", b"")
            with pytest.raises(HostUnreachable, match="cannot be reached"):
                await a.call(f"127.0.0.1:{free_ports(1)[0]}", "upper", b"")
            with pytest.raises(ClusterMismatch, match="other"):
                await a.call(c.address, "upper", b"")
        with pytest.raises(ConfigError, match="name"):
            await a.call(b.address, "", b"")
        with pytest.raises(ConfigError, match="address"):
            await a.call("nowhere", "upper", b"")
        a.answer("upper", upper)
        with pytest.raises(ConfigError, match="already registered"):
            a.answer("upper", upper)
    with pytest.raises(HostClosed):
        await a.call(b.address, "upper", b"")


async def test_what_a_handler_raises_leaves_the_outcome_unknown(tmp_path: Path) -> None:
    async def fails(body: bytes) -> bytes:
        await trio.lowlevel.checkpoint()
        raise ValueError(f"no good: {body!r}")

    async with cluster(tmp_path, 2) as (a, b):
        b.answer("fails", fails)
        for caller in (a, b):
            with trio.fail_after(10), pytest.raises(OutcomeUnknown, match="ValueError: no good: b'x'"):
                await caller.call(b.address, "fails", b"x")


async def test_a_handler_that_returns_text_is_told_what_to_return(tmp_path: Path) -> None:
    async def greets(_: bytes) -> Any:
        return "hello"

    async with cluster(tmp_path, 1) as (a,):
        a.answer("greets", greets)
        with trio.fail_after(10), pytest.raises(OutcomeUnknown, match="a handler must return bytes, not str"):
            await a.call(a.address, "greets", b"")


async def test_a_host_that_stops_leaves_the_outcome_unknown(tmp_path: Path) -> None:
    begun = trio.Event()

    async def never(_: bytes) -> bytes:
        begun.set()
        await trio.sleep_forever()
        raise AssertionError

    async with cluster(tmp_path, 1) as (a,), trio.open_nursery() as nursery:

        async def call(address: str) -> None:
            with trio.fail_after(10), pytest.raises(OutcomeUnknown, match="the link to"):
                await a.call(address, "never", b"")

        async with open_host(config(tmp_path / "b"), journals) as b:
            b.answer("never", never)
            nursery.start_soon(call, b.address)
            await begun.wait()


async def test_a_host_that_closed_in_order_is_called_again_once_it_is_back(tmp_path: Path) -> None:
    """Also by one that has given up the link to it, as they have no group in common."""
    again = config(tmp_path / "b", listen=f"127.0.0.1:{free_ports(1)[0]}")
    async with cluster(tmp_path, 1, tick_interval_s=0.005) as (a,):
        for _ in range(2):
            async with open_host(again, journals) as b:
                b.answer("upper", upper)
                answer = b""
                with trio.fail_after(20):
                    while not answer:
                        with suppress(HostUnreachable):  # for a moment, as it was
                            answer = await a.call(b.address, "upper", b"word")
                        await trio.sleep(0.05)
                assert answer == b"WORD"
            with trio.fail_after(20):
                while b.address in a._scheduler._sender.peers:  # noqa: ASYNC110 - nothing tells
                    await trio.sleep(0.05)


async def test_a_host_that_closes_in_order_loses_no_call(tmp_path: Path) -> None:
    """Whoever calls it meanwhile knows that it was done, or that it was not."""
    done: list[bytes] = []
    known: list[bytes] = []

    async def work(body: bytes) -> bytes:
        await trio.sleep(0.01)
        done.append(body)
        return body

    async with cluster(tmp_path, 1) as (a,), trio.open_nursery() as nursery:

        async def call(address: str, name: int) -> None:
            with suppress(HostUnreachable):
                while True:
                    known.append(await a.call(address, "work", b"%d/%d" % (name, len(done))))

        async with open_host(config(tmp_path / "b"), journals) as b:
            b.answer("work", work)
            for name in range(20):
                nursery.start_soon(call, b.address, name)
            while len(done) < 100:  # noqa: ASYNC110 - the other tasks'
                await trio.sleep(0.001)
    assert sorted(known) == sorted(done)


async def test_a_call_that_reaches_a_closing_host_too_late_was_not_delivered(tmp_path: Path) -> None:
    async with proxied(tmp_path, 2) as ((a, b), (_, to_b)):
        b.answer("upper", upper)
        closed = trio.Event()

        async def call() -> None:
            with pytest.raises(HostUnreachable, match="the host is closing"):
                await a.call(b.address, "upper", b"late")

        async def close() -> None:
            await b.stop_answering()
            closed.set()

        with trio.fail_after(10):
            assert await a.call(b.address, "upper", b"x") == b"X"
            async with trio.open_nursery() as nursery:
                to_b.pause()
                nursery.start_soon(call)
                nursery.start_soon(close)
                await trio.sleep(0.2)
                assert not closed.is_set(), "something may be on its way"
                to_b.go_on()
            with pytest.raises(HostUnreachable, match="is closing"):
                await a.call(b.address, "upper", b"later")


async def test_a_lost_answer_is_found_out_and_long_work_is_waited_for(tmp_path: Path) -> None:
    """The answer takes the other host's link, so the caller's own may stay up while that one breaks."""
    ready = trio.Event()

    async def later(_: bytes) -> bytes:
        await ready.wait()
        return b"x" * 1000

    async with proxied(tmp_path, 2) as ((a, b), (to_a, _)):
        b.answer("later", later)
        b.answer("upper", upper)
        with trio.fail_after(30):
            assert await a.call(b.address, "upper", b"x") == b"X"
            outcome: list[object] = []

            async def call() -> None:
                try:
                    outcome.append(await a.call(b.address, "later", b""))
                except OutcomeUnknown as error:
                    outcome.append(error)

            async with trio.open_nursery() as nursery:
                nursery.start_soon(call)
                await trio.sleep(2.5)  # longer than it takes to ask whether it is still worked on
                assert not outcome
                to_a.pause()
                ready.set()
                await trio.sleep(0.5)  # it is in the proxy now, and lost with it
                to_a.cut()
                to_a.go_on()
        assert isinstance(outcome[0], OutcomeUnknown)
        assert "was lost" in str(outcome[0])


async def test_a_handler_without_a_task_answers_at_once_or_later(tmp_path: Path) -> None:
    waiting: list[Later] = []

    def handler(body: bytes) -> Later:
        if body == b"raise":
            raise ValueError("no good")
        later = Later()
        if body == b"wait":
            waiting.append(later)
        else:
            later.resolve(body.upper())
        return later

    async with cluster(tmp_path, 2) as (a, b), trio.open_nursery() as nursery:
        b.answer("later", handler)
        answers: list[bytes] = []

        async def call(caller: Host) -> None:
            answers.append(await caller.call(b.address, "later", b"wait"))

        for count, caller in enumerate((a, b), 1):
            with trio.fail_after(10):
                assert await caller.call(b.address, "later", b"word") == b"WORD"
                with pytest.raises(OutcomeUnknown, match="ValueError: no good"):
                    await caller.call(b.address, "later", b"raise")
                nursery.start_soon(call, caller)
                while len(waiting) < count:  # noqa: ASYNC110 - over there
                    await trio.sleep(0.001)
        assert not answers
        waiting[0].resolve(b"1")
        waiting[1].resolve(b"2")
    assert sorted(answers) == [b"1", b"2"]


async def test_calls_beyond_the_bound_wait_and_lose_no_place(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    heard: list[bytes] = []
    go_on = trio.Event()

    async def hold(body: bytes) -> bytes:
        heard.append(body)
        await go_on.wait()
        return body

    async def give_up() -> None:
        with impatient:
            await a.call(b.address, "hold", b"never")

    impatient = trio.CancelScope()
    monkeypatch.setattr("multiraft.engine.host.calls.CALLS_MAX", 2)
    async with cluster(tmp_path, 2) as (a, b):
        b.answer("hold", hold)
        b.answer("upper", upper)
        with trio.fail_after(30):
            await a.call(b.address, "upper", b"")
            async with trio.open_nursery() as nursery:
                first = started(a, b.address, "hold", [b"1", b"2"])
                assert a.start_call(b.address, "hold", b"no place") is None
                nursery.start_soon(give_up)
                for body in (b"3", b"4"):
                    await wait_all_tasks_blocked()
                    nursery.start_soon(a.call, b.address, "hold", body)
                await wait_all_tasks_blocked()
                impatient.cancel()
                go_on.set()
            assert [await each for each in first] == [b"1", b"2"]
            assert sorted(heard) == [b"1", b"2", b"3", b"4"]
            last = started(a, b.address, "upper", [b"a", b"b"])
            assert a.start_call(b.address, "upper", b"no place") is None
            assert [await each for each in last] == [b"A", b"B"]


def frames_sent(host: Host) -> int:
    return sum(each.frames for each in host.statistics().transport if each.lane is Lane.BULK)


def started(caller: Host, address: str, name: str, bodies: Iterable[bytes]) -> list[Later]:
    found = [caller.start_call(address, name, body) for body in bodies]
    assert None not in found
    return [each for each in found if each is not None]


async def test_calls_of_one_moment_share_frames_and_so_do_their_answers(tmp_path: Path) -> None:
    heard: list[bytes] = []

    def handler(body: bytes) -> Later:
        heard.append(body)
        return Later.of(body.upper())

    bodies = [b"call %d" % number for number in range(2 * WORDS_MAX)]
    async with cluster(tmp_path, 2) as (a, b):
        b.answer("upper", handler)
        with trio.fail_after(30):
            await a.call(b.address, "upper", b"")
            before = frames_sent(a) + frames_sent(b)
            answers = [await each for each in started(a, b.address, "upper", bodies)]
        assert answers == [body.upper() for body in bodies]
        assert heard[1:] == bodies, "in order, and each once"
        assert frames_sent(a) + frames_sent(b) - before < 20


async def test_calls_that_waited_for_a_frame_which_never_left_were_not_delivered(tmp_path: Path) -> None:
    """More is started at one moment than the link holds."""
    heard: list[bytes] = []

    def handler(body: bytes) -> Later:
        heard.append(body[:4])
        return Later.of(b"")

    async with cluster(tmp_path, 2) as (a, b):
        b.answer("note", handler)
        with trio.fail_after(60):
            await a.call(b.address, "note", b"")
            bodies = [b"%04d" % number * (MIB // 4 if number % 2 else 1) for number in range(200)]
            answered = [b""]
            for body, later in zip(bodies, started(a, b.address, "note", bodies), strict=True):
                with suppress(HostUnreachable):
                    await later
                    answered.append(body[:4])
        assert 1 < len(answered) < len(bodies)
        assert heard == answered


async def test_gathered_calls_leave_before_a_closing_host_hears_that_none_will_follow(tmp_path: Path) -> None:
    """Behind that answer they might reach a host that has closed, and their outcome would be unknown."""
    async with cluster(tmp_path, 2) as (a, b):
        b.answer("upper", upper)
        with trio.fail_after(30):
            await a.call(b.address, "upper", b"")
            calls = started(a, b.address, "upper", [b"lone", b"gathered"])
            before = frames_sent(a)
            a._scheduler.questions.responds[CLOSES](b._calls.own, b"")  # in the same turn
            assert frames_sent(a) == before + 1
            assert [await each for each in calls] == [b"LONE", b"GATHERED"]


async def test_a_backlog_of_large_calls_for_a_link_lets_other_calls_pass(tmp_path: Path) -> None:
    heard: list[int] = []

    def note(body: bytes) -> Later:
        heard.append(len(body))
        return Later.of(b"")

    async with cluster(tmp_path, 2) as (a, b):
        b.answer("large", note)
        b.answer("small", note)
        await a.call(b.address, "small", b"")
        async with trio.open_nursery() as nursery:
            for _ in range(64):  # an outbox holds 16 MiB
                nursery.start_soon(a.call, b.address, "large", bytes(MIB))
            await trio.lowlevel.checkpoint()
            await trio.lowlevel.checkpoint()
            await a.call(b.address, "small", b"1")
            nursery.cancel_scope.cancel()
    assert heard.index(1) < 40


async def test_a_closing_host_tells_a_caller_whose_link_it_had_closed_and_lets_in_no_other(
    tmp_path: Path,
) -> None:
    """Their calls could otherwise leave just before its end, and have an unknown outcome."""
    async with cluster(tmp_path, 3) as (a, b, c):
        b.answer("upper", upper)
        with trio.fail_after(30):
            await a.call(b.address, "upper", b"")
            while not a._scheduler.questions.link(b.address).is_heard:  # noqa: ASYNC110 - nothing tells
                await trio.sleep(0.01)
            del b._scheduler._sender.peers[a.address]
            b._transport.release(a.address)
            await b.stop_answering()
            assert a._calls.farewell.closes(b.address)
            with pytest.raises(HostUnreachable, match="cannot be reached"):
                await c.call(b.address, "upper", b"")
