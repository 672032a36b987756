"""The README's example runs as it stands, twice, in a process of its own."""

from __future__ import annotations

import re
import subprocess
import sys
import time
from pathlib import Path
from urllib.request import Request, urlopen

import pytest

from multiraft.cli import main
from multiraft.cli.ports import free_ports

README = Path(__file__).parents[2] / "README.md"
PORTS = ("7001", "7002", "7003", "7004", "8001", "8002", "8003", "8004")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("page", "number", "outputs"),
    [
        (README, 0, ("5", "10")),
        (README, 1, ("[70, 30]", "[40, 60]")),
        (README.parent / "docs" / "api.md", 0, ("5 5", "10 10")),
    ],
    ids=["engine", "database", "api"],
)
def test_the_example_runs_and_goes_on_from_its_log(
    tmp_path: Path, page: Path, number: int, outputs: tuple[str, str]
) -> None:
    found = re.findall(r"```python\n(.*?)```", page.read_text(encoding="utf-8"), re.DOTALL)
    (port,) = free_ports(1)
    program = found[number]
    assert "127.0.0.1:7001" in program
    script = tmp_path / "example.py"
    script.write_text(program.replace("127.0.0.1:7001", f"127.0.0.1:{port}"), encoding="utf-8")
    for expected in outputs:
        done = subprocess.run(
            [sys.executable, "-W", "error", str(script)],
            cwd=tmp_path,
            env={"PYTHONPATH": str(README.parent)},
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        assert done.stdout.splitlines()[-1] == expected


def blocks(kind: str) -> list[list[str]]:
    """The README's blocks of that language, as lines."""
    found = re.findall(rf"```{kind}\n(.*?)```", README.read_text(encoding="utf-8"), re.DOTALL)
    return [block.splitlines() for block in found]


@pytest.mark.waits
@pytest.mark.slow
def test_a_host_is_lost_and_replaced_as_the_readme_tells(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Line by line, as somebody pastes it who has never seen this. Only a verdict may need a second look."""
    named: dict[str, subprocess.Popen[bytes]] = {}
    started: list[subprocess.Popen[bytes]] = []
    ports = {
        f"127.0.0.1:{port}": f"127.0.0.1:{free}" for port, free in zip(PORTS, free_ports(8), strict=True)
    }
    begin, mend = blocks("sh")
    verdicts: list[str] = []
    try:
        for line in (*begin, *mend):
            for shown, real in ports.items():
                line = line.replace(shown, real)
            if line.startswith("peers="):
                peers = line.partition("=")[2]
            elif line.endswith("&"):
                words = line.replace("$peers", peers).partition(" 2>")[0].split()
                command = [sys.executable, "-m", *words]
                started.append(subprocess.Popen(command, cwd=tmp_path, stderr=subprocess.DEVNULL))
            elif line.endswith("=$!"):
                named[line.removesuffix("=$!")] = started[-1]
            elif line.startswith("for port in "):
                here = re.sub(
                    r"\b\d{4}\b", lambda port: ports[f"127.0.0.1:{port[0]}"].rpartition(":")[2], line
                )
                waited = subprocess.run(["bash", "-c", here], check=True, capture_output=True, timeout=60)
                assert not waited.stdout + waited.stderr
            elif line.startswith("kill -9 $"):
                named[line.removeprefix("kill -9 $")].kill()
            elif line.startswith("multiraft status"):
                verdicts.append(until(line, 0 if verdicts else 3, capsys))
            elif line.startswith("multiraft"):  # it waits itself for the host of the line before
                assert main.run(line.split()[1:]) == 0, capsys.readouterr()
            else:
                assert curl(line) == ("" if "PUT" in line else "hello")
    finally:
        for process in started:
            process.kill()
            process.wait()
    assert "multiraft host replace" in verdicts[0], "it says what to do"
    assert verdicts[1].splitlines()[-1] == "HEALTHY"


def curl(line: str) -> str:
    """What the host answers."""
    body = re.search(r"--data-binary (\S+)", line)
    method, data = ("GET", None) if body is None else ("PUT", body[1].encode())
    request = Request(line.split()[-1], data=data, method=method)
    with urlopen(request) as answer:
        return str(answer.read().decode())


def until(line: str, status: int, capsys: pytest.CaptureFixture[str]) -> str:
    """What the command prints once it ends with `status`."""
    end = time.monotonic() + 60
    while main.run(line.split()[1:]) != status:
        assert time.monotonic() < end, capsys.readouterr()
        capsys.readouterr()
        time.sleep(0.2)
    return capsys.readouterr().out
