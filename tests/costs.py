"""A pytest plugin that ends a run with its slowest files: `--costs N`. `--costs-file` records every test."""

import time
from collections import Counter
from contextlib import suppress

import psutil
import pytest


def cpu_of_tree():
    """CPU seconds of this process and of all that it has started, running or ended."""
    this = psutil.Process()
    total = 0.0
    for process in (this, *this.children(recursive=True)):
        with suppress(psutil.Error):
            total += sum(process.cpu_times()[:4])
    return total


def pytest_addoption(parser):
    parser.addoption("--costs", type=int, default=0, metavar="N", help="show the N files that took most CPU")
    parser.addoption("--costs-file", metavar="FILE", help="append the CPU and wall seconds of every test")


def pytest_configure(config):
    if config.option.costs or config.option.costs_file:
        config.pluginmanager.register(Costs(config))


class Costs:
    def __init__(self, config):
        self.config = config
        self.cpu, self.wall = Counter(), Counter()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        # Listing processes takes longer than most unit tests do.
        self.clock = cpu_of_tree if item.get_closest_marker("timing") else time.process_time
        self.began = self.clock()
        return (yield)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, call):
        report = yield
        if call.when == "teardown":
            report.cpu = self.clock() - self.began  # xdist sends it on with the report
        return report

    def pytest_runtest_logreport(self, report):
        test, path = report.nodeid, self.config.option.costs_file
        self.cpu[test] += getattr(report, "cpu", 0.0)
        self.wall[test] += report.duration
        if path and report.when == "teardown" and not hasattr(self.config, "workerinput"):
            with open(path, "a") as file:
                file.write(f"{self.cpu[test]:.3f}\t{self.wall[test]:.3f}\t{test}\n")

    def pytest_terminal_summary(self, terminalreporter, config):
        cpu, wall = Counter(), Counter()
        for test in self.cpu:
            path = test.partition("::")[0]
            cpu[path] += self.cpu[test]
            wall[path] += self.wall[test]
        terminalreporter.section(f"slowest files, of {cpu.total():.0f} s of CPU", "-")
        for path, seconds in cpu.most_common(config.option.costs):
            terminalreporter.line(f"{seconds:6.1f} s CPU {wall[path]:6.1f} s wall  {path}")
