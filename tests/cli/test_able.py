"""A machine that cannot do what is asked is told so at the start, in one sentence."""

from __future__ import annotations

import os
import resource
import subprocess
from pathlib import Path

import pytest
import structlog

from multiraft.cli.able import check_limits, memory_bytes
from multiraft.cli.scratch import MEMORY_FILE_SYSTEMS, file_system_type
from tests.cli.helpers import Result, assert_one_clear_line, command_line


@pytest.mark.parametrize(
    ("limit", "allowed", "words"),
    [
        (resource.RLIMIT_NOFILE, 64, ("may open 64 files", "ulimit -n")),
        (resource.RLIMIT_AS, 600 << 20, ("may address 600 MiB", "ulimit -v")),
    ],
)
def test_a_process_that_may_take_too_little(
    tmp_path: Path, limit: int, allowed: int, words: tuple[str, ...]
) -> None:
    command = command_line("serve", "--listen", "127.0.0.1:0", "--http", "127.0.0.1:0")
    done = subprocess.run(
        [*command, "--data-dir", str(tmp_path / "data")],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
        preexec_fn=lambda: resource.setrlimit(limit, (allowed, allowed)),
    )
    assert_one_clear_line(Result(done.returncode, done.stdout, done.stderr), *words, status=1)
    assert not (tmp_path / "data").exists()


def test_a_folder_in_memory_is_named() -> None:
    if file_system_type("/dev/shm") not in MEMORY_FILE_SYSTEMS:
        pytest.skip("there is no file system in memory")
    with structlog.testing.capture_logs() as lines:
        check_limits("/dev/shm/data")
    assert ["in memory and will be lost when this machine restarts" in line["event"] for line in lines] == [
        True
    ]


@pytest.mark.parametrize(
    ("line", "folder", "name"),
    [
        ("0::/system.slice/store.service", "", "memory.max"),
        ("7:cpu,memory:/system.slice/store.service", "memory", "memory.limit_in_bytes"),
    ],
)
def test_the_strictest_control_group_says_how_much_memory_there_is(
    tmp_path: Path, line: str, folder: str, name: str
) -> None:
    machine = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    assert memory_bytes(str(tmp_path)) == machine
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/self/cgroup").write_text(f"3:pids:/elsewhere\n{line}\n")
    inner = tmp_path / "sys/fs/cgroup" / folder / "system.slice/store.service"
    inner.mkdir(parents=True)
    (inner / name).write_text("max\n")
    assert memory_bytes(str(tmp_path)) == machine
    (inner.parent / name).write_text(f"{100 << 20}\n")
    assert memory_bytes(str(tmp_path)) == 100 << 20
    (inner / name).write_text(f"{200 << 20}\n")
    assert memory_bytes(str(tmp_path)) == 100 << 20
