"""Hosts as operators run them: `multiraft serve` in its own process, asked over HTTP, ended by signals.

    @mishap()
    def killed_leader(lab: Lab) -> str:
        \"\"\"What happens. Right: what a user should see.\"\"\"
        hosts = lab.hosts(3)
        for host in hosts:
            host.start(peers=hosts)
        hosts[0].put("key", b"value")
        hosts[0].kill()
        until(lambda: hosts[1].get("key") == b"value", 20, "the write is gone")
        return "the write is still there"

Whatever a lab started ends with it, and its folder goes. Nothing here waits for a time: `until` polls.
"""

from __future__ import annotations

import contextlib
import ctypes
import http.client
import json
import multiprocessing
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO, Any, Final, TypeVar

import multiraft.cli.serve
import multiraft.kv.serve  # noqa: F401 - both before processes are forked, which then import nothing
from multiraft.cli.main import run
from multiraft.cli.ports import free_ports

T = TypeVar("T")

POLL_S: Final = 0.1
PATIENCE_S: Final = 60.0
"""For what takes a second or two on an idle machine."""
LOG_LINES: Final = 40
SLOWED_S: Final = 0.02
"""A slowed host is held once in this time: far shorter than any timeout."""
PR_SET_PDEATHSIG: Final = 1
MULTIRAFT: Final = [sys.executable, "-m", "multiraft"]
_FORK: Final = multiprocessing.get_context("fork")


class Wrong(Exception):
    """The outcome is not what a user should see; the text says what it was."""


def until(check: Callable[[], T], seconds: float, otherwise: str | Callable[[], str]) -> T:
    """What `check` returns as soon as that is true. Raises: Wrong, with `otherwise`, when it never is."""
    end = time.monotonic() + seconds
    while not (found := check()):
        if time.monotonic() > end:
            raise Wrong(otherwise() if callable(otherwise) else otherwise)
        time.sleep(POLL_S)
    return found


class Fork:
    """The `multiraft` command in a fork of this process, which has imported it: a second less for each.

    Offers what is used here of `subprocess.Popen`.
    """

    stdin = stdout = stderr = None

    def __init__(self, arguments: Sequence[str], log: IO[bytes], folder: Path) -> None:
        self._process = _FORK.Process(target=_run_command, args=(arguments, log, folder))
        self._process.start()
        assert self._process.pid is not None
        self.pid: int = self._process.pid

    def poll(self) -> int | None:
        return self._process.exitcode

    def wait(self, timeout: float | None = None) -> int:
        self._process.join(timeout)
        if (status := self._process.exitcode) is None:
            assert timeout is not None
            raise subprocess.TimeoutExpired("multiraft", timeout)
        return status

    def send_signal(self, number: int) -> None:
        os.kill(self.pid, number)


def _run_command(arguments: Sequence[str], log: IO[bytes], folder: Path) -> None:
    _end_with_parent()
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    os.dup2(log.fileno(), 1)
    os.dup2(log.fileno(), 2)
    os.chdir(folder)
    sys.exit(run(arguments))


class Child:
    """A process of a lab; what it prints goes to a file.

    Attributes:
        log: That file, which all processes of the same name share.
    """

    process: subprocess.Popen[bytes] | Fork

    def __init__(self, command: Sequence[object], log: Path, **how: Any) -> None:
        self.log = log
        words = [str(each) for each in command]
        if words[: len(MULTIRAFT)] == MULTIRAFT and how.keys() == {"cwd"}:
            with open(log, "ab") as file:
                self.process = Fork(words[len(MULTIRAFT) :], file, how["cwd"])
            return
        env = {**os.environ, "PYTHONUNBUFFERED": "1", **how.pop("env", {})}
        with open(log, "ab") as file:
            given: dict[str, Any] = {
                "stdin": subprocess.DEVNULL,
                "stdout": file,
                "stderr": file,
                "preexec_fn": _end_with_parent,
                **how,
            }
            self.process = subprocess.Popen(words, env=env, **given)

    @property
    def pid(self) -> int:
        return self.process.pid

    @property
    def status(self) -> int | None:
        """Its exit status, negative for a signal; None: it runs."""
        return self.process.poll()

    @property
    def stdout(self) -> IO[bytes]:
        """What it prints, if it was started with `stdout=subprocess.PIPE`."""
        assert self.process.stdout is not None
        return self.process.stdout

    def said(self, lines: int = 1) -> str:
        """The last lines that it printed."""
        every = [
            line.strip()[:400] for line in self.log.read_text(errors="replace").splitlines() if line.strip()
        ]
        return " / ".join(every[-lines:]) or "nothing was printed"

    def signal(self, number: int) -> None:
        if self.status is None:
            self.process.send_signal(number)

    def wait(self, seconds: float = PATIENCE_S) -> int:
        """Its exit status, once it has ended. Raises: Wrong when it does not."""
        try:
            return self.process.wait(seconds)
        except subprocess.TimeoutExpired:
            raise Wrong(f"{self.log.stem} does not end within {seconds:g} s: {self.said()}") from None

    def end(self) -> None:
        """SIGKILL, and wait until it is gone."""
        self.signal(signal.SIGKILL)
        self.process.wait()


class Host:
    """A host of the store with addresses and a folder of its own, whether or not it runs.

    Attributes:
        listen: Where other hosts reach it. May be changed between two starts, as may `http` and `data_dir`.
        http: Where its keys and its admin API are served: the `--host` of commands.
        data_dir: Its folder.
        child: Its process, the last one if it does not run.
    """

    def __init__(self, lab: Lab, name: str, listen: str, http: str) -> None:
        self.name = name
        self.listen = listen
        self.http = http
        self.data_dir = lab.folder / name
        self._lab = lab
        self._child: Child | None = None

    # --- the process ---------------------------------------------------------------------------------

    def start(
        self,
        *flags: object,
        peers: Sequence[Host | str] | None = None,
        settings: Mapping[str, object] | None = None,
        **how: Any,
    ) -> Child:
        """Start `multiraft serve`.

        Args:
            flags: More of the command line.
            peers: `--peers`: hosts, or addresses as an operator would type them.
            settings: `--set FIELD=VALUE`.
            how: For `subprocess.Popen`; `env` is added to the environment.
        """
        assert self._child is None or self._child.status is not None, f"{self.name} runs"
        given: list[object] = ["--listen", self.listen, "--http", self.http, "--data-dir", self.data_dir]
        if peers is not None:
            listed = [each.listen if isinstance(each, Host) else each for each in peers]
            given += ["--peers", ",".join(listed)]
        for field, value in (settings or {}).items():
            given += ["--set", f"{field}={value}"]
        self._child = self._lab.command("serve", *given, *flags, name=self.name, **how)
        return self._child

    @property
    def child(self) -> Child:
        assert self._child is not None, f"{self.name} was never started"
        return self._child

    @property
    def runs(self) -> bool:
        return self._child is not None and self._child.status is None

    def stop(self, number: int = signal.SIGTERM, seconds: float = PATIENCE_S) -> int:
        """Send a signal and wait; the exit status. Raises: Wrong when it does not end."""
        self.child.signal(number)
        return self.child.wait(seconds)

    def kill(self) -> None:
        self.child.end()

    # --- what clients see ----------------------------------------------------------------------------

    def ask(
        self,
        method: str,
        path: str,
        body: bytes | None = None,
        headers: Mapping[str, str] | None = None,
        timeout: float = 15,
    ) -> tuple[int, bytes]:
        """Status and body of the answer; status 0, and why, when there is none."""
        connection = http.client.HTTPConnection(self.http, timeout=timeout)
        try:
            connection.request(method, path, body, dict(headers or {}))
            answer = connection.getresponse()
            return answer.status, answer.read()
        except (OSError, http.client.HTTPException) as error:
            return 0, repr(error).encode()
        finally:
            connection.close()

    def put(self, key: str, value: bytes, seconds: float = PATIENCE_S) -> None:
        """Write until it is acknowledged. Raises: Wrong when it never is."""
        last = [(0, b"")]

        def once() -> bool:
            last[0] = self.ask("PUT", f"/kv/{key}", value)
            return last[0][0] == 204

        until(once, seconds, lambda: f"PUT {key} through {self.name} is not acknowledged: {last[0]}")

    def get(self, key: str, consistency: str = "linearizable") -> bytes | None:
        """The value; None: no such key, or no answer. `ask` tells which."""
        status, value = self.ask("GET", f"/kv/{key}?consistency={consistency}")
        return value if status == 200 else None

    def wait_ready(self, seconds: float = PATIENCE_S) -> None:
        """Until `/ready` says so. Raises: Wrong, with its reasons, when it never does."""

        def once() -> bool:
            return self.ask("GET", "/ready", timeout=5)[0] == 200

        until(once, seconds, lambda: f"{self.name} is not ready: {self.ask('GET', '/ready')}")

    def lead(self, groups: int) -> None:
        """Have it lead the first `groups` groups, and so hear all their members."""
        for group in range(1, groups + 1):
            members = self.look(f"groups/{group}/members")["members"]
            mine = next(each["id"] for each in members if each["address"] == self.listen)
            done, said = self.call(f"groups/{group}/transfer", to=mine)
            if not done:
                raise Wrong(f"{self.name} does not get to lead: {said}")

    def look(self, path: str, seconds: float = PATIENCE_S) -> Any:
        """What the admin API says at `/admin/<path>`, as soon as it answers."""
        last = [(0, b"")]

        def once() -> bool:
            last[0] = self.ask("GET", f"/admin/{path}", timeout=5)
            return last[0][0] == 200

        until(once, seconds, lambda: f"{self.name} does not show {path}: {last[0]}; {self._said()}")
        return json.loads(last[0][1])

    def call(self, path: str, timeout: float = 15, **arguments: object) -> tuple[bool, str]:
        """A change through the admin API: whether it was done, and the answer."""
        body = json.dumps({"timeout_s": timeout, **arguments}).encode()
        headers = {"Content-Type": "application/json"}
        status, said = self.ask("POST", f"/admin/{path}", body, headers, timeout + 5)
        return 200 <= status < 300, said.decode(errors="replace")[:500]

    def _said(self) -> str:
        return "it was never started" if self._child is None else self._child.said()


class Lab:
    """A folder, and the processes of one mishap."""

    def __init__(self) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix="multiraft-field-")).resolve()
        self._children: list[Child] = []

    def hosts(self, count: int, name: str = "host") -> list[Host]:
        """Hosts with addresses that stay free while they do not run. None is started."""
        ports = free_ports(2 * count)
        return [
            Host(self, f"{name}{n}", f"127.0.0.1:{ports[n]}", f"127.0.0.1:{ports[n + count]}")
            for n in range(count)
        ]

    def command(self, *arguments: object, name: str = "command", **how: Any) -> Child:
        """`multiraft ARGUMENTS`, in a process of its own."""
        return self.run(*MULTIRAFT, *arguments, name=name, **how)

    def run(self, *command: object, name: str = "command", **how: Any) -> Child:
        """Any program, in the lab's folder unless `cwd` says otherwise."""
        child = Child(command, self.folder / f"{name}.log", **{"cwd": self.folder, **how})
        self._children.append(child)
        return child

    @contextlib.contextmanager
    def slowed(self, hosts: Sequence[Host], share: float) -> Iterator[None]:
        """Within this block these hosts get that share of the time, as on a slow machine."""
        over = threading.Event()

        def hold() -> None:
            while not over.is_set():
                for number, part in ((signal.SIGSTOP, 1 - share), (signal.SIGCONT, share)):
                    for host in hosts:
                        host.child.signal(number)
                    time.sleep(SLOWED_S * part)

        thread = threading.Thread(target=hold, daemon=True)
        thread.start()
        try:
            yield
        finally:
            over.set()
            thread.join()

    def logs(self) -> str:
        """The end of what each process printed."""
        files = sorted({child.log for child in self._children})
        ends = (file.read_text(errors="replace").splitlines()[-LOG_LINES:] for file in files)
        return "\n".join("\n".join((f"--- {file.name}", *end)) for file, end in zip(files, ends, strict=True))

    def close(self) -> None:
        for child in self._children:
            child.signal(signal.SIGCONT)
            child.signal(signal.SIGKILL)
        for child in self._children:
            child.process.wait()
            for pipe in (child.process.stdin, child.process.stdout, child.process.stderr):
                if pipe is not None:
                    with contextlib.suppress(OSError):
                        pipe.close()
        shutil.rmtree(self.folder, ignore_errors=True)


def _end_with_parent() -> None:
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
