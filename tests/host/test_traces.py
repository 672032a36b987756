"""Traces: where the time of a proposal went, told to OpenTelemetry."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

import pytest
import trio
import trio.testing
from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from multiraft import ConfigError, Entry, Group, Host, NoLeader, open_host
from multiraft.groups.probes import AT_ONCE
from tests.cluster.gate import Gate, GatedFiles
from tests.host.helpers import cluster, config, create, journals, leader_of, until
from tests.host.machines import Journal

SLOW_S = 0.1
TRACE = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-0"
"""The example of W3C Trace Context, without its last digit: whether the client records it."""


class SlowDisk(Gate):
    """One that takes its time when it is told to."""

    seconds = 0.0

    def pass_through(self) -> None:
        time.sleep(self.seconds)


def _given(machine: Journal, _: int) -> Journal:
    return machine


class SlowJournal(Journal):
    blocking = True
    apply_s = 0.0

    def apply(self, entries: Sequence[Entry]) -> Sequence[object]:
        time.sleep(self.apply_s)
        return super().apply(entries)


@pytest.fixture(scope="session")
def exporter() -> InMemorySpanExporter:
    """A process can set its provider only once, and a worker may return to this module later."""
    found = InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(found))
    trace.set_tracer_provider(provider)
    return found


@pytest.fixture
def spans(exporter: InMemorySpanExporter) -> Iterator[InMemorySpanExporter]:
    exporter.clear()
    yield exporter
    exporter.clear()


def stages(spans: InMemorySpanExporter) -> tuple[ReadableSpan, dict[str, float]]:
    """The newest proposal, and the seconds that each of its stages took."""
    whole = next(span for span in reversed(spans.get_finished_spans()) if span.name == "multiraft.propose")
    parts = {
        span.name.removeprefix("multiraft."): ((span.end_time or 0) - (span.start_time or 0)) / 1e9
        for span in spans.get_finished_spans()
        if span.parent is not None and span.parent.span_id == whole.context.span_id
    }
    return whole, parts


async def traced(group: Group, spans: InMemorySpanExporter) -> dict[str, float]:
    spans.clear()
    await group.propose(b"x")
    return stages(spans)[1]


@pytest.mark.slow
async def test_the_stage_that_is_slow_is_the_one_that_shows(
    tmp_path: Path, spans: InMemorySpanExporter
) -> None:
    """Queue, disk, peers, apply: each is made slow in turn, on real files and sockets."""
    disks, machines = [SlowDisk() for _ in range(3)], [SlowJournal() for _ in range(3)]
    async with AsyncExitStack() as stack:
        hosts: list[Host] = []
        for place in range(3):
            settings = config(tmp_path / str(place), traces_per_s=1e6)
            opening = open_host(settings, partial(_given, machines[place]), files=GatedFiles(disks[place]))
            hosts.append(await stack.enter_async_context(opening))
        groups = await create(hosts, 1)
        leader = leader_of(groups)
        led = groups.index(leader)
        others = [disks[place] for place in range(3) if place != led]
        quick = await traced(leader, spans)
        assert list(quick) == ["queue", "disk", "peers", "apply"]

        disks[led].seconds = SLOW_S
        found = await traced(leader, spans)
        assert found["disk"] >= SLOW_S > found["peers"]
        disks[led].seconds = 0

        for disk in others:
            disk.seconds = SLOW_S
        found = await traced(leader, spans)
        assert found["peers"] >= SLOW_S > found["disk"]
        for disk in others:
            disk.seconds = 0

        machines[led].apply_s = SLOW_S
        found = await traced(leader, spans)
        assert found["apply"] >= SLOW_S > max(found["disk"], found["peers"])
        machines[led].apply_s = 0

        follower = groups[led - 1]
        found = await traced(follower, spans)
        assert list(found) == ["queue", "leader", "disk", "peers", "apply"]


@pytest.mark.slow
async def test_a_proposal_that_waits_for_a_leader_waits_in_the_queue(
    tmp_path: Path, spans: InMemorySpanExporter
) -> None:
    async with cluster(tmp_path, traces_per_s=1e6, leader_wait_s=SLOW_S) as hosts:
        leader = leader_of(await create(hosts, 1))
        for host in hosts:
            if host.groups[1] is not leader:
                await host.remove_group(1)
        await until(lambda: leader.leader is None)
        with pytest.raises(NoLeader):
            await leader.propose(b"x")
        whole, parts = stages(spans)
        assert whole.attributes is not None
        assert whole.attributes["error.type"] == "NoLeader"
        assert parts["queue"] >= SLOW_S


async def test_of_many_some_a_second_are_traced(tmp_path: Path, spans: InMemorySpanExporter) -> None:
    async with open_host(config(tmp_path, traces_per_s=0.01), journals) as host:
        group = await host.create_group(1)
        for _ in range(20):
            await group.propose(b"x")
        names = [span.name for span in spans.get_finished_spans()]
        assert names.count("multiraft.propose") == 1
        assert "multiraft.peers" not in names, "it has none"


async def test_callers_who_trace_are_followed(tmp_path: Path, spans: InMemorySpanExporter) -> None:
    """Whether their span is in this program or in a client's, and however many others are under way."""
    gate = Gate()
    files = GatedFiles(gate)
    async with (
        open_host(config(tmp_path, traces_per_s=0), journals, files=files) as host,
        trio.open_nursery() as nursery,
    ):
        group = await host.create_group(1)
        with trace.get_tracer("program").start_as_current_span("mine") as mine:
            await group.propose(b"x")
        assert stages(spans)[0].parent == mine.get_span_context()

        spans.clear()
        gate.shut()
        for _ in range(2 * AT_ONCE):
            nursery.start_soon(group.propose, b"x")
        for recorded in ("0", "1"):
            with host.follow_trace({"traceparent": TRACE + recorded}):
                nursery.start_soon(group.propose, b"x")
                await trio.testing.wait_all_tasks_blocked()
        gate.open()
        await until(lambda: bool(spans.get_finished_spans()))
    (whole,) = [span for span in spans.get_finished_spans() if span.name == "multiraft.propose"]
    assert whole.parent is not None
    assert f"00-{whole.context.trace_id:032x}-{whole.parent.span_id:016x}-01" == TRACE + "1"


async def test_without_opentelemetry_a_host_says_what_to_install(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "opentelemetry", None)
    monkeypatch.delitem(sys.modules, "multiraft.telemetry", raising=False)
    with pytest.raises(ConfigError, match=r"traces_per_s.*extra `traces`"):
        async with open_host(config(tmp_path, traces_per_s=1), journals):
            pass
