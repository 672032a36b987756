"""A line a fact, with its time and level; a log that cannot be written costs lines, and nothing else."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from multiraft import logs
from multiraft.errors import ConfigError
from multiraft.logs import LogWriter


def test_lines_arrive_in_order() -> None:
    reader, writer = os.pipe()
    log = LogWriter(writer)
    for number in range(1000):
        log.write(f"{number}\n")
    log.finish()
    assert os.read(reader, 1 << 16).split() == [b"%d" % number for number in range(1000)]


def test_a_reader_that_stands_still_keeps_nobody_waiting_and_is_told_what_it_missed() -> None:
    reader, writer = os.pipe()
    log = LogWriter(writer)
    for _ in range(3 * logs.LINES_MAX):
        log.write("x" * 99 + "\n")
    log.finish(0.01)
    seen = bytearray()

    def read() -> None:
        while b"lost" not in seen:
            seen.extend(os.read(reader, 1 << 16))
            log.write("later\n")

    thread = threading.Thread(target=read, daemon=True)
    thread.start()
    thread.join(30)
    assert b"log lines were lost: nobody took them\n" in seen


def test_a_reader_that_is_gone_is_no_error() -> None:
    reader, writer = os.pipe()
    os.close(reader)
    log = LogWriter(writer)
    log.write("lost\n")
    log.finish()
    full = os.open("/dev/full", os.O_WRONLY)
    log = LogWriter(full)
    log.write("lost\n")
    log.finish()


PROGRAM = """
import logging, sys
import multiraft
from multiraft import logs
if sys.argv[1] != "embedded":
    multiraft.log_to_stderr("warning", json=sys.argv[1] == "json")
else:
    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s")
log = logs.get_logger("multiraft")
log.info("not asked for")
log.warning("peer down", address="10.0.0.2:7001", reason="no route", groups=3, error=None)
if sys.argv[1] != "embedded":
    logging.getLogger("others").warning("no %s", "luck")
logs.tell("")
"""


def lines_of(how: str) -> list[str]:
    """What a program's hosts would log, in a process of its own: structlog is configured once for each."""
    done = subprocess.run([sys.executable, "-c", PROGRAM, how], capture_output=True, text=True, check=True)
    assert done.stdout == ""
    return done.stderr.strip().splitlines()


@pytest.mark.slow
def test_a_line_a_fact() -> None:
    """For people, for machines, and through the logging of a program that has its own."""
    line, other = lines_of("text")
    expected = r'warning peer down address=10\.0\.0\.2:7001 reason="no route" groups=3'
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d+Z " + expected, line)
    assert other.endswith("Z warning no luck logger=others")
    line, other = lines_of("json")
    assert json.loads(other)["logger"] == "others"
    found = json.loads(line)
    assert (found["level"], found["event"], found["groups"]) == ("warning", "peer down", 3)
    assert found["time"].endswith("Z")
    (line,) = lines_of("embedded")
    assert re.fullmatch(r"\d{4}-.* WARNING peer down address=10\.0\.0\.2:7001 .*", line)


APPLICATION = """
import sys, structlog, trio
from multiraft import HostConfig, open_host
async def main():
    async with open_host(HostConfig(data_dir=sys.argv[1], listen="127.0.0.1:0"), machines=lambda _: None):
        structlog.get_logger().info("from the application")
trio.run(main)
assert not structlog.is_configured()
"""


@pytest.mark.slow
def test_opening_a_host_leaves_the_applications_logging_alone(tmp_path):
    done = subprocess.run(
        [sys.executable, "-c", APPLICATION, tmp_path], capture_output=True, text=True, check=True
    )
    (line,) = done.stdout.splitlines()
    assert "from the application" in line


def test_the_library_never_uses_structlogs_default_logger():
    """That one prints to the application's standard output."""
    root = Path(__file__).parents[1]
    files = [file for name in ("multiraft", "storage", "transport") for file in (root / name).rglob("*.py")]
    assert [file.name for file in files if b"structlog.get_logger" in file.read_bytes()] == ["logs.py"]


def test_an_unknown_level_is_named() -> None:
    with pytest.raises(ConfigError, match="'loud' is none of debug, info, warning, error"):
        logs.log_to_stderr("loud")


def test_the_last_lines_are_written_at_exit() -> None:
    program = (
        "from multiraft import logs; logs.PAUSE_S = 60; logs.LogWriter.finish.__defaults__ = (30,);"
        "logs.log_to_stderr(); logs.tell('first'); logs.get_logger().info('last')"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True)
    assert done.stderr.endswith(b"last\n")
