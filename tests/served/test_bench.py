"""`multiraft bench` with an application's machines and proposals."""

import itertools
import json
import os
from functools import partial

import pytest
import trio

from multiraft.cli.lab.bench_host import Counter
from multiraft.cli.lab.fit import Limit, has_ended, knee
from multiraft.cli.lab.loads import CallbackLoad, Load
from multiraft.cli.lab.machine_host import _Range
from multiraft.database_errors import Abort
from tests.api.programs import open_hosts, until
from tests.processes.forked import Command
from tests.served.hosts import ORDERED, TALLY

pytestmark = pytest.mark.slow
OURS = "tests.served.machines"


def record_numbers(path):
    os.environ["NUMBERS"] = str(path)


def bench(folder, *options, status=0, first=None):
    """Returns its output, or its errors if it is to fail."""
    out, errors = folder / "out", folder / "errors"
    arguments = ("bench", "--groups", 4, "--warmup", 0, *options)
    assert Command(arguments, errors, first, str(out)).wait(200) == status, errors.read_text()
    assert "Traceback" not in errors.read_text()
    return errors.read_text() if status else out.read_text().splitlines()[-1]


def test_the_example_gets_each_proposal_once(tmp_path):
    options = (*ORDERED, "--proposal", f"{OURS}:payload", "--rate", 200, "--json")
    for seconds in (0.5, 2, 8, 32):  # until it has done something
        path = tmp_path / f"numbers-{seconds}"
        result = json.loads(
            bench(tmp_path, *options, "--seconds", seconds, first=partial(record_numbers, path))
        )
        if result["operations"] > 20:
            break
    _, *numbers = path.read_text().split()  # the command tries the function first
    assert len(numbers) == len({*numbers}) >= result["operations"] > 0
    assert (result["payload"], result["machines"]) == (5, ORDERED[1])


def test_fit_stops_where_p99_is_too_high(tmp_path):
    options = "--fit", "--rate", 50, "--p99-ms", 900, "--hosts", 1, "--seconds", 2, "--groups", "4,8"
    report = tmp_path / "fit.html"
    found = json.loads(
        bench(tmp_path, "--machines", f"{OURS}:SlowWhenMany", *options, "--json", "--report", report)
    )
    few, many = (step["p99_ms"] for step in found["steps"])
    assert many > 900
    assert found["groups"] == (4 if few <= 900 else 0)
    assert "p99 at 50 operations/s is above 900 ms" in report.read_text()


@pytest.mark.parametrize(
    ("p99s", "ends", "found"),
    [([99], False, (0, "slow")), ([99, 9], False, (250, None)), ([9, 99, 9, 99, 99], True, (375, "slow"))],
)
def test_the_largest_size_that_kept_its_p99_counts(p99s, ends, found):
    limits = {"p99_ms": Limit("", 50, "slow"), "rss_mib": Limit("", 999, "large")}
    steps = [{"groups": 125 * n, "p99_ms": each, "rss_mib": 1} for n, each in enumerate(p99s, 1)]
    assert (has_ended(steps, limits), knee(steps, limits)) == (ends, found)


@pytest.mark.parametrize(
    ("flags", "status", "text"),
    [
        (["--proposal", f"{OURS}:poison"], 1, "apply raised"),
        (["--proposal", f"{OURS}:malformed", "--mode", "callback-write"], 1, "not a proposal"),
        (["--proposal", "builtins:str"], 2, "must return bytes"),
        (["--mode", "read"], 2, "need --mode write"),
        (["--p99-ms", 5, "--fit"], 2, "with --fit also --rate"),
        (["--machines", "multiraft.sqlite:Tenants"], 1, "add --served"),
    ],
)
def test_a_mistake_gets_one_error(tmp_path, flags, status, text):
    assert text in bench(tmp_path, *TALLY, "--hosts", 1, "--seconds", 1, *flags, status=status)


class AcceptsThree(Counter):
    def apply(self, entries):
        return [each if each <= 3 else Abort("full").as_result() for each in super().apply(entries)]


@pytest.mark.parametrize("callbacks", [False, True])
async def test_an_aborted_proposal_is_no_write(tmp_path, callbacks):
    async with open_hosts(tmp_path, "a", lambda _: AcceptsThree()) as (host,), trio.open_nursery() as nursery:
        group = await host.create_group(1)
        await group.wait_leader()
        groups = [_Range(group, itertools.count(), None)]
        load = CallbackLoad(groups, 8) if callbacks else Load(groups, 1, 8)
        nursery.start_soon(load.run, 1, 0)
        await until(lambda: group.machine.count > 10)
        nursery.cancel_scope.cancel()
    assert (load.operations, load.writes) == (3, 3)
    assert load.aborts >= 7
