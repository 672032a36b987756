"""Traces: where the time of a proposal went, told to OpenTelemetry."""

from __future__ import annotations

import sys
from collections.abc import Iterator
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

from multiraft import ConfigError, Group, Host, NoLeader, open_host
from multiraft.engine.groups.probes import AT_ONCE
from tests.host.gate import Gate, Gated, GatedFiles
from tests.host.helpers import PATIENT, cluster, config, create, journals, leader_of, until
from tests.host.machines import Journal

SLOW_S = 0.1
TRACE = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-0"
"""The example of W3C Trace Context, without its last digit: whether the client records it."""


def _given(machine: Journal, _: int) -> Journal:
    return machine


class GatedJournal(Gated, Journal):
    pass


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
    """Disk, peers, apply: each is held in turn, on real files and sockets, until the others are over."""

    async def hold(stage, gates, *others):
        def is_last():
            seen = [{"disk": each.stored, "peers": each.agreed} for each in traces.under_way]
            return bool(seen) and all(seen[0][other] is not None for other in others)

        async with trio.open_nursery() as nursery:
            for gate in gates:
                gate.shut()
            try:
                nursery.start_soon(traced, leader, spans)
                await until(is_last)
                await trio.sleep(SLOW_S * 1.01)  # the spans' times are rounded
            finally:
                for gate in gates:
                    gate.open()
        ends = {
            span.name.removeprefix("multiraft."): span.end_time / 1e9 for span in spans.get_finished_spans()
        }
        assert stages(spans)[1][stage] >= SLOW_S
        assert ends[stage] - max(ends[other] for other in ("queue", *others)) >= SLOW_S

    disks, machines = [Gate() for _ in range(3)], [GatedJournal() for _ in range(3)]
    async with AsyncExitStack() as stack:
        hosts: list[Host] = []
        for place in range(3):
            settings = config(tmp_path / str(place), traces_per_s=1e6, **PATIENT)
            opening = open_host(settings, partial(_given, machines[place]), files=GatedFiles(disks[place]))
            hosts.append(await stack.enter_async_context(opening))
        groups = await create(hosts, 1)
        leader = leader_of(groups)
        led = groups.index(leader)
        traces = leader.host.traces
        quick = await traced(leader, spans)
        assert list(quick) == ["queue", "disk", "peers", "apply"]

        await hold("disk", [disks[led]], "peers")
        await hold("peers", [disks[place] for place in range(3) if place != led], "disk")
        await hold("apply", [machines[led].gate], "disk", "peers")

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
    monkeypatch.delitem(sys.modules, "multiraft.engine.host.telemetry", raising=False)
    with pytest.raises(ConfigError, match=r"traces_per_s.*extra `traces`"):
        async with open_host(config(tmp_path, traces_per_s=1), journals):
            pass
