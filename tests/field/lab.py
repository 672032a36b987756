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
import http.client
import json
import os
import shutil
import signal
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar

from tests.processes.children import PATIENCE_S, Child
from tests.processes.forked import Command
from tests.processes.launcher import ServeHost

T = TypeVar("T")

POLL_S: Final = 0.1
ATTEMPT_S: Final = 15.0
"""The timeout of a request that is repeated if it fails."""
SLOWED_S: Final = 0.02
"""A slowed host is held once in this time: far shorter than any timeout."""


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


class Host(ServeHost):
    """A host, and what its clients see."""

    def start(self, *flags: object, settings: Mapping[str, object] | None = None, **how: Any) -> Child:
        return super().start(*flags, settings=[f"{k}={v}" for k, v in (settings or {}).items()], **how)

    def ask(
        self,
        method: str,
        path: str,
        body: bytes | None = None,
        headers: Mapping[str, str] | None = None,
        timeout: float = PATIENCE_S,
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
            last[0] = self.ask("PUT", f"/kv/{key}", value, timeout=ATTEMPT_S)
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
        """Have it lead the first `groups` groups, and wait until every member has acknowledged an entry.

        By then all their hosts have the groups and have recorded this start, and it has recorded them.
        """
        for group in range(1, groups + 1):
            self._lead(group)

    def _lead(self, group: int) -> None:
        last: list[object] = []

        def once() -> bool:
            # A transfer times out if an election comes between, or if this host still lags.
            member = self.look(f"groups/{group}")["member_id"]
            done, said = self.call(f"groups/{group}/transfer", ATTEMPT_S, to=member)
            found = self.look(f"groups/{group}")
            last[:] = said, found
            leads = done and found["role"] == "leader"
            return leads and all(each["match"] for each in found["progress"].values())

        until(once, PATIENCE_S, lambda: f"{self.name} does not lead all members of group {group}: {last}")

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Within this block none of its threads runs, so its files do not change."""

        def has_stopped() -> bool:
            threads = Path(f"/proc/{self.child.pid}/task").glob("*/status")
            try:
                return all("State:\tT" in each.read_text() for each in threads)
            except (FileNotFoundError, ProcessLookupError):  # a thread has just ended
                return False

        self.pause()
        try:
            until(has_stopped, PATIENCE_S, f"SIGSTOP does not stop {self.name}")
            yield
        finally:
            self.go_on()

    def look(self, path: str, seconds: float = PATIENCE_S) -> Any:
        """What the admin API says at `/admin/<path>`, as soon as it answers."""
        last = [(0, b"")]

        def once() -> bool:
            last[0] = self.ask("GET", f"/admin/{path}", timeout=5)
            return last[0][0] == 200

        until(once, seconds, lambda: f"{self.name} does not show {path}: {last[0]}; {self.child.said()}")
        return json.loads(last[0][1])

    def call(self, path: str, timeout: float = PATIENCE_S, **arguments: object) -> tuple[bool, str]:
        """A change through the admin API: whether it was done, and the answer."""
        body = json.dumps({"timeout_s": timeout, **arguments}).encode()
        headers = {"Content-Type": "application/json"}
        status, said = self.ask("POST", f"/admin/{path}", body, headers, timeout + 5)
        return 200 <= status < 300, said.decode(errors="replace")[:500]


def all_vote(hosts: Sequence[Host], group: int) -> bool:
    """Whether each host lists the replicas of these hosts as the group's voters, and no other member."""
    answers = [host.ask("GET", f"/admin/groups/{group}", timeout=5) for host in hosts]
    if any(status != 200 for status, _ in answers):
        return False
    found = [json.loads(body) for _, body in answers]
    # By id: the member of a lost data directory has the same address as the one that replaces it.
    voters = {each["member_id"]: "voter" for each in found}
    return all({member["id"]: member["role"] for member in each["members"]} == voters for each in found)


def wait_leader(hosts: Sequence[Host], group: int) -> None:
    """Until all of `hosts` name the same one of them as the group's leader."""

    def named() -> set[str | None]:
        return {(host.look(f"groups/{group}")["leader"] or {}).get("address") for host in hosts}

    agreed = [{host.address} for host in hosts]
    until(lambda: named() in agreed, PATIENCE_S, lambda: f"the leaders of group {group} are {named()}")


class Lab:
    """A folder, and the processes of one mishap."""

    def __init__(self) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix="multiraft-field-")).resolve()
        self._ending = contextlib.ExitStack()
        self._ending.callback(shutil.rmtree, self.folder, ignore_errors=True)

    def hosts(self, count: int, name: str = "host") -> list[Host]:
        """None is started."""
        hosts = [Host(self.folder, f"{name}{number}") for number in range(count)]
        return [self._ending.enter_context(contextlib.closing(host)) for host in hosts]

    def command(self, *arguments: object, cwd: Path | None = None) -> Child:
        """`multiraft ARGUMENTS`, in a process of its own."""
        child = Command(arguments, self.folder / "command.log", partial(os.chdir, cwd or self.folder))
        self._ending.callback(child.kill)
        return child

    @contextlib.contextmanager
    def slowed(self, hosts: Sequence[Host], share: float) -> Iterator[None]:
        """Within this block these hosts get that share of the time, as on a slow machine."""
        over = threading.Event()

        def hold() -> None:
            while not over.is_set():
                for number, part in ((signal.SIGSTOP, 1 - share), (signal.SIGCONT, share)):
                    for host in hosts:
                        host.signal(number)
                    time.sleep(SLOWED_S * part)

        thread = threading.Thread(target=hold, daemon=True)
        thread.start()
        try:
            yield
        finally:
            over.set()
            thread.join()

    def close(self) -> None:
        self._ending.close()
