"""PostgreSQL with two standbys. A commit waits until one of them has synced it, as with three Raft voters."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from bench.measure import Missing, RunFailed
from multiraft.cli.ports import free_ports

START_S = 30.0


@contextmanager
def open_postgres() -> Iterator[tuple[str, list[int]]]:
    """Yield the primary's URL and the servers' process ids. Raises: Missing, RunFailed."""
    initdb = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    if initdb is None:
        raise Missing("PostgreSQL is not installed (apt-get install postgresql)")
    tools, ports, pids = Path(initdb).resolve().parent, free_ports(3), []
    url = f"postgresql://bench@127.0.0.1:{ports[0]}/postgres"
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-postgres-"))
        log = stack.enter_context(Path(folder, "log").open("ab"))
        how: dict[str, Any] = {"cwd": folder, "stdout": log, "stderr": log}
        if os.geteuid() == 0:  # PostgreSQL does not run as root
            shutil.chown(folder, how.setdefault("user", "postgres"))

        def run(tool: str, *words: str, retry_s: float = 0) -> None:
            deadline = time.monotonic() + retry_s
            while subprocess.call([tools / tool, *words], **how):
                if time.monotonic() > deadline:
                    raise RunFailed(f"{tool} failed: {Path(log.name).read_text()[-500:]}")
                time.sleep(0.1)

        for port in map(str, ports):
            if pids:
                run("pg_basebackup", "-d", url, "--checkpoint=fast", "-R", "-D", port)
            else:
                run("initdb", "-U", "bench", "-D", port)
            address = ["-h", "127.0.0.1", "-p", port]
            words = [*address, "-D", port, "-k", "", "--synchronous_standby_names=ANY 1 (*)"]
            server = stack.enter_context(subprocess.Popen([tools / "postgres", *words], **how))
            stack.callback(server.send_signal, signal.SIGQUIT)
            pids.append(server.pid)
            run("pg_isready", *address, retry_s=START_S)
        yield url, pids
