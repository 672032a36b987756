"""Starts `multiraft serve` for tests. The ways to ask a host are in fleet.py, joined.py and serving.py.

with serve_hosts(tmp_path, 3) as hosts:
    for host in hosts:
        host.start("--groups", 2, peers=hosts)
    hosts[0].kill()                              # or pause(), go_on(), stop(), and start() again
"""

import sys
from contextlib import contextmanager
from signal import SIGCONT, SIGSTOP, SIGTERM

from multiraft.cli.ports import free_ports
from multiraft.runtime.rocksdb import require_rocksdb
from tests.processes.children import PATIENCE_S, Executed
from tests.processes.forked import Command

MULTIRAFT = (sys.executable, "-m", "multiraft")
LOG_LINES = 60


class ServeHost:
    """A host that keeps its addresses and its data directory, whether or not it runs.

    A change of an attribute takes effect at the next start.

    Attributes:
        listen: Where it listens for other hosts.
        advertise: A proxy in front of `listen`, or None.
        http: Where its keys and its admin API are served: the `--host` of commands.
        redis: Its Redis listener, or None.
        settings: `FIELD=VALUE` of its configuration.
        first: Called in its process before anything else. A function of a module, or a partial of one.
        child: Its latest process, or None.
    """

    def __init__(self, folder, name, settings=(), redis=False):
        self.name = name
        self.listen, self.http, third = (f"127.0.0.1:{port}" for port in free_ports(3))
        self.redis = third if redis else None
        self.advertise = self.first = self.child = None
        self.data_dir = folder / name
        self.log_file = folder / f"{name}.log"
        self.settings = list(settings)

    def __repr__(self):
        return f"<{self.name} at {self.address}>"

    @property
    def address(self):
        """Where other hosts reach it."""
        return self.advertise or self.listen

    @property
    def url(self):
        return f"http://{self.http}"

    @property
    def redis_port(self):
        return int(self.redis.rpartition(":")[2])

    @property
    def runs(self):
        """Paused or not."""
        return self.child is not None and self.child.status is None

    @property
    def log(self):
        """What it printed, over all its starts."""
        return self.log_file.read_text(errors="replace") if self.log_file.exists() else ""

    def start(self, *flags, peers=None, settings=(), program=MULTIRAFT, **popen):
        """Start it without waiting for it, and return its process.

        It is a fork, which imports nothing, unless `program` or `popen` need a new interpreter.

        Args:
            flags: More of the command line.
            peers: `--peers`: hosts, or addresses as an operator would type them.
            settings: More `FIELD=VALUE`, for this start only.
            program: The words before `serve`.
            popen: For `Executed`.
        """
        assert not self.runs, f"{self.name} runs"
        if "--machines" not in flags and "--config" not in flags:  # the file may name machines too
            require_rocksdb()  # here, where tests/rocksdb.py sees the refusal
        words = ["serve", "--listen", self.listen, "--http", self.http, "--data-dir", self.data_dir, *flags]
        if peers is not None:
            words += ["--peers", ",".join(getattr(each, "address", each) for each in peers)]
        if self.advertise:
            words += ["--advertise", self.advertise]
        if self.redis:
            words += ["--redis", self.redis]
        words += [f"--set={setting}" for setting in (*self.settings, *settings)]
        if program is MULTIRAFT and not popen:
            self.child = Command([*words, "--watch-stdin"], self.log_file, self.first)
        else:
            assert self.first is None, "only a fork calls `first`"
            self.child = Executed([*program, *words], self.log_file, **popen)
        return self.child

    def signal(self, number):
        self.child.signal(number)

    def pause(self):
        """SIGSTOP: its connections stay open, and it answers none."""
        self.signal(SIGSTOP)

    def go_on(self):
        self.signal(SIGCONT)

    def stop(self, number=SIGTERM, timeout_s=PATIENCE_S):
        """Send a signal, and wait in this thread for the exit status."""
        self.signal(number)
        return self.child.wait(timeout_s)

    def kill(self):
        """SIGKILL, which also works on a paused host. Does nothing if the host does not run."""
        if self.child is not None:
            self.child.kill()

    def close(self):
        """Kill it and print the end of its log, which pytest shows if the test fails."""
        self.kill()
        print(f"--- the end of the log of {self}", *self.log.splitlines()[-LOG_LINES:], sep="\n")  # noqa: T201


@contextmanager
def serve_hosts(folder, count, kind=ServeHost, **given):
    """Hosts that are not started yet, and are closed at the end. `given` is for the constructor of `kind`."""
    hosts = [kind(folder, f"host{number}", **given) for number in range(count)]
    try:
        yield hosts
    finally:
        for host in hosts:
            host.close()
