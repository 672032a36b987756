"""What the load tester makes of its counts, and when a run passes its limits."""

import asyncio
import itertools
import json
from collections import Counter

import attrs
import httpx
import pytest
from hypothesis import given
from hypothesis import strategies as st

from multiraft.cli.lab.client_load import ClientLoad
from multiraft.cli.lab.keyspace import Keyspace
from multiraft.cli.lab.limits import Limits
from multiraft.cli.lab.meter import NAMES_MAX, OTHER, Meter, quantile_ms, rounded_us
from multiraft.cli.lab.plan import Plan
from multiraft.cli.lab.results import record_of, summary
from multiraft.cli.lab.scrape import Scraper, parse
from multiraft.cli.lab.sweep import Point
from multiraft.cli.lab.words import failure_periods
from multiraft.errors import NoLeader

PLAN = Plan(mode="write", hosts=2, groups=4, payload=16, inflight=8, seconds=2.0, warmup=0.0, settings={})


def result(latencies_ms=(), errors=(), **more):
    """Of a process that has measured for 2 s."""
    meter = Meter()
    for each in latencies_ms:
        meter.operations += 1
        meter.sample(each / 1e3 - 1e-9)
    for each in errors:
        meter.count_failure(each)
    ticks = [(0.0, 0, 0), (2.0, meter.operations, meter.failures)]
    used = {"cpu_s": 1.0, "syncs": 100, "rss_bytes": 64 << 20, "log_bytes": 128 << 20}
    return meter.measured() | {"seconds": 2.0, "ticks": ticks} | used | more


def record(plan, *results):
    return record_of(summary(plan, results), results, 0.0, 1.0, [])


def test_summary_adds_up_the_hosts():
    found = record(PLAN, result(range(1, 100)), result([500]))["summary"]
    assert (found["operations"], found["failed"], found["per_second"]) == (100, 0, 50)
    assert found["cpu_us_per_operation"] == 20_000
    assert found["cpu_percent_per_host"] == [50.0, 50.0]
    assert found["rss_mib_per_host"] == [64.0, 64.0]
    assert found["log_mib_per_host"] == [128.0, 128.0]
    assert found["fdatasync_per_second"] == 100
    assert found["latency_ms"] == {"p50": 51.0, "p99": 500.0, "max": 500.0}
    assert "warnings" not in found


def test_summary_without_operations_has_no_latency():
    found = summary(PLAN, [result(), result(errors=[NoLeader()])])
    assert found["cpu_us_per_operation"] is None
    assert found["latency_ms"] == {"p50": None, "p99": None, "max": None}


def test_the_p999_needs_enough_samples():
    assert "p999" not in summary(PLAN, [result([1] * 999)])["latency_ms"]
    latency = summary(PLAN, [result([1] * 2990 + [7] * 9 + [50])])["latency_ms"]
    assert latency == {"p50": 1, "p99": 1, "p999": 7, "max": 50}


def test_failures_are_given_by_kind_and_over_time():
    results = result([5], [NoLeader("none"), KeyError(1)]), result([], [NoLeader("none")], earlier_failures=4)
    found = record(PLAN, *results)["summary"]
    assert (found["failed"], found["failed_in_warmup"]) == (3, 4)
    assert found["failed_by_kind"] == {"NoLeader": 2, "KeyError": 1}
    assert found["failure_examples"]["NoLeader"] == "none"
    assert failure_periods(found) == "3 from 1.0 to 2.0 s"
    assert "3 of 4 operations failed" in found["warnings"][0]


@pytest.mark.parametrize(
    ("rate", "reached", "missed"),
    [(300_000, 49_703, True), (5000, 4500, True), (5000, 4800, False), (10, 6, False)],
)
def test_a_missed_rate_is_told_from_chance(rate, reached, missed):
    found = record(attrs.evolve(PLAN, rate=rate), result([1], operations=2 * reached))["summary"]
    assert ("rate_missed" in found) == ("missed its rate" in str(found.get("warnings"))) == missed


@given(st.lists(st.floats(1e-4, 1e4), min_size=1), st.sampled_from([0.5, 0.99, 1]))
def test_a_quantile_is_never_lower_than_the_exact_one_and_within_a_hundredth(seconds, fraction):
    exact = sorted(seconds)[min(len(seconds) - 1, int(len(seconds) * fraction))] * 1e3
    assert exact * 0.999999 <= quantile_ms(Counter(map(rounded_us, seconds)), fraction) <= exact * 1.0101


def test_a_meter_is_bounded_whatever_a_workload_returns_and_raises():
    meter = Meter()
    for number in range(1, 20_000):
        meter.sample(number / 1e4)
        meter.sample_named(f"\udc80{number:x<1000}", 0.001)
        meter.count_failure(type(f"Error{number % 100}", (Exception,), {})("x" * 1000))
    found = meter.measured()
    assert len(found["steps"][0]) < 3000
    assert len(found["named"]) == len(found["errors"]) == NAMES_MAX + 1
    assert found["named"][OTHER] == [(1000, 19_999 - NAMES_MAX)]
    assert sum(found["errors"].values()) == 19_999
    assert len(json.dumps(found, ensure_ascii=False).encode()) < 100_000


def point(*results, rate=None):
    plan = attrs.evolve(PLAN, rate=rate)
    return Point(plan, [record(plan, each) for each in results])


FAST, FAILING = [5] * 1000, [NoLeader()] * 100


@pytest.mark.parametrize(
    ("limits", "found", "reason"),
    [
        (Limits(), point(result([], FAILING)), None),
        (Limits(5, 0), point(result(FAST)), None),
        (Limits(4.9), point(result(FAST)), "the p99 of 5 ms exceeds"),
        (Limits(None, 100), point(result(FAST, FAILING)), None),
        (Limits(None, 99), point(result(FAST), result(FAST, FAILING), result(FAST)), "100 operations failed"),
        (Limits(5), point(result(FAST, FAILING[:5])), None),
        (Limits(5), point(result(FAST, FAILING)), "over 1%"),
        (Limits(5), point(result(FAST, waiting_s=[2.0] * 20)), "over 1%"),
        (Limits(5), point(result(FAST, waiting_s=[0.002] * 20)), None),
        (Limits(5, 500), point(result(FAST, FAILING * 5), rate=750), None),
        (Limits(5), point(result(FAST), rate=750), "missed its rate"),
        (Limits(5), point(result()), "no operation"),
    ],
)
def test_limits(limits, found, reason):
    assert [reason in each for each in limits.exceeded(found)] == [True] * bool(reason)


def test_the_highest_rate_is_one_that_was_reached_within_the_limits():
    points = [point(result([ms] * 1000), rate=rate) for ms, rate in ((1, 400), (5, 500), (9, 510), (1, 4000))]
    assert [Limits(ms).highest_rate(points) for ms in (0.5, 1, 5, 99)] == [None, 400, 500, 510]


def test_the_median_run_does_not_hide_the_failures_of_another():
    found = point(result([1] * 3), result([1], FAILING), result([1] * 5)).result()
    assert (found["failed"], found["spread"]["failed"]["high"]) == (0, 100)
    assert found["warnings"][0].startswith("run 2: 100 of 101 operations failed")


@pytest.mark.parametrize("rate", [0, 1e6])
def test_a_cluster_that_is_down_takes_no_more_than_the_calls_in_flight(rate):
    """They count as failures once the run has waited long enough for them."""
    started = itertools.count()

    async def hang():
        next(started)
        await asyncio.Event().wait()

    async def run():
        (load := ClientLoad(hang)).start(8, rate)
        await asyncio.sleep(0.02)
        await load.finish(0.01)
        await asyncio.sleep(0)
        return load.measured()

    found = asyncio.run(run())
    assert (next(started), found["errors"], found["steps"]) == (8, {"Unfinished": 8}, [[]])


def test_the_last_calls_are_timed_and_counted_but_are_no_throughput():
    async def run():
        gate, numbers = asyncio.Event(), itertools.count()

        async def call():
            await gate.wait()
            if next(numbers) == 0:
                raise asyncio.CancelledError
            return "late"

        (load := ClientLoad(call)).start(3, 0)
        asyncio.get_running_loop().call_soon(gate.set)
        await asyncio.sleep(0)
        await load.finish()
        return load.measured()

    found = asyncio.run(run())
    assert (found["operations"], found["late_operations"], found["errors"]) == (0, 2, {"CancelledError": 1})
    assert sum(count for _, count in found["named"]["late"]) == 2


def test_keys_stay_under_their_prefixes():
    keyspace = Keyspace([b"\0own/", b"own/", b"\xffown/"])
    spans = [*keyspace.spans()]
    shares = [sum(start <= keyspace.key(n) < end for n in range(3000)) for start, end in spans]
    assert sum(shares) == 3000
    assert min(shares) > 900
    assert spans[1] == (b"own/", b"own0")
    assert [*keyspace.spans(b"own/x")] == [(b"own/x", b"own0"), spans[2]]


def test_a_shared_port_has_the_metrics_of_several_hosts():
    page = 'multiraft_groups_leading{process="a:1"} 3.0\nmultiraft_groups_leading{process="a:2"} 4.0\n'
    assert parse(page, "a:2", 0).leading == 4
    with pytest.raises(ValueError, match="no metrics"):
        parse(page, "a:3", 0)


async def test_a_load_balancer_is_not_taken_for_one_host():
    def answer(_request):
        host, cpu_s = next(turns)
        series = f'multiraft_host_info{{address="{host}"}} 1.0\nprocess_cpu_seconds_total {cpu_s}\n'
        return httpx.Response(
            200, text=f"multiraft_groups_leading 1\nprocess_resident_memory_bytes 9\n{series}"
        )

    turns = itertools.cycle([("a:1", 1), ("a:1", 2), ("b:1", 500)])
    async with httpx.AsyncClient(transport=httpx.MockTransport(answer)) as http:
        scraper = Scraper(http, "http", {"a:1": ["front:1"]})
        for _ in range(6):
            await scraper.look()
    assert (scraper.usage(), scraper.outages(0)) == ({}, [])
    assert "load balancer" in scraper.warnings()[0]
