"""The tiers and the order of all tests."""

from __future__ import annotations

import gc
import lzma
import re
from itertools import islice

import pytest
import structlog
from hypothesis import HealthCheck, settings

from multiraft.cli.ports import reserve
from multiraft.logs import _line
from tests import tiers
from tests.unexpected import nothing_unexpected

pytest_plugins = ["tests.costs", "tests.rocksdb"]


@pytest.fixture(autouse=True)
def unexpected():
    """A test that injects exceptions into requests must take them out of this list."""
    with nothing_unexpected() as errors:
        yield errors


# By default Hypothesis fails a test whose examples take long to draw or to run.
settings.register_profile(
    "any speed", settings(), deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("any speed")


def pytest_configure() -> None:
    """Hosts in a test's own process log as they do in a program.

    Without this `structlog.testing.capture_logs` would leave another configuration behind, which prints.
    """
    structlog.configure(
        processors=[structlog.stdlib.filter_by_level, structlog.processors.format_exc_info, _line],
        logger_factory=structlog.stdlib.LoggerFactory(),
        wrapper_class=structlog.stdlib.BoundLogger,
    )


def pytest_sessionstart(session):
    """Hosts from recorded directories dial the addresses in them, so no other test may get those ports."""
    if not hasattr(session.config, "workerinput"):
        for archive in tiers.TESTS.glob("formats/**/*.tar.xz"):
            for port in {*re.findall(rb"127\.0\.0\.1:(\d{5})", lzma.decompress(archive.read_bytes()))}:
                reserve(int(port))


def pytest_collection_finish() -> None:
    """Have the collector of cyclic garbage look less often, and never at what was imported.

    Simulations make objects by the million, and hardly a cycle: a tenth of their time was the collector's.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(20_000, 10, 20)


def pytest_itemcollected(item):
    tiers.assign(item)


@pytest.hookimpl(trylast=True)  # after -m has deselected
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Tests marked `waits` begin first, on half of the workers.

    They take many seconds, and leave the processors idle for most of them. At the end of a run nothing else
    would be left to do meanwhile. The other workers have what keeps a processor busy.
    """
    waits = [item for item in items if item.get_closest_marker("waits") is not None]
    others = (item for item in items if item.get_closest_marker("waits") is None)
    workers: int = getattr(config, "workerinput", {}).get("workercount", 1)
    waiting = max(1, workers // 2)
    ordered: list[pytest.Item] = []
    for worker in range(workers):  # they get equal parts, in this order
        share = (len(items) - len(ordered)) // (workers - worker)
        first = waits[worker::waiting] if worker < waiting else []
        ordered += [*first, *islice(others, max(0, share - len(first)))]
    items[:] = [*ordered, *others]
