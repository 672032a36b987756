"""A pytest plugin for a Python without RocksDB: a test that is refused for lack of it counts as skipped.

Every test runs until it needs RocksDB, so there is no list to keep, and nothing else is skipped with it.
Where rocksdict is installed, even if it is broken, the plugin is not registered and cannot hide a failure.
"""

import sys
from collections.abc import Generator
from importlib.util import find_spec

import pytest

from multiraft.counts import count
from multiraft.errors import ConfigError

REASON = f"RocksDB (the package rocksdict) is not installed for Python {sys.version.split()[0]}"


def pytest_configure(config: pytest.Config) -> None:
    if find_spec("rocksdict") is None:
        config.pluginmanager.register(WithoutRocksDB())


def is_refusal(error: BaseException | None) -> bool:
    """Whether this is, or was raised from, the error of `require_rocksdb` or of importing rocksdict."""
    match error:
        case None:
            return False
        case ConfigError(field="rocksdict") | ModuleNotFoundError(name="rocksdict"):
            return True
        case BaseExceptionGroup():
            return all(map(is_refusal, error.exceptions))
        case _:
            return is_refusal(error.__cause__)


def skip_if_refused(report: pytest.TestReport | pytest.CollectReport, call: pytest.CallInfo) -> None:
    if report.failed and call.excinfo is not None and is_refusal(call.excinfo.value):
        report.outcome, report.longrepr = "skipped", (report.fspath, 0, REASON)


class WithoutRocksDB:
    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(
        self, call: pytest.CallInfo
    ) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        skip_if_refused(report, call)
        return report

    @pytest.hookimpl(wrapper=True)
    def pytest_make_collect_report(self) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
        report = yield
        skip_if_refused(report, report.call)
        return report

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        skipped = [each for each in terminalreporter.stats.get("skipped", ()) if REASON in each.longrepr]
        if skipped:
            files = sum(each.when == "collect" for each in skipped)
            what = f"{count(len(skipped) - files, 'test')} and {count(files, 'whole file')}"
            terminalreporter.line(f"Skipped {what}, because {REASON}.", yellow=True)
