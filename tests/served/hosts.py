"""Processes of `multiraft serve --machines`."""

import subprocess
import time
from contextlib import suppress

import httpx

from tests.processes.launcher import MULTIRAFT

TALLY = ("--machines", "tests.served.machines:Tally")
ORDERED = ("--machines", "docs.examples.ordered:Store")


def until(condition):
    deadline = time.monotonic() + 90
    while True:
        with suppress(httpx.TransportError):
            if found := condition():
                return found
        assert time.monotonic() < deadline
        time.sleep(0.1)


def wait_ready(*hosts):
    until(lambda: all(httpx.get(f"{host.url}/ready", verify=False).is_success for host in hosts))


def start_all(hosts, *flags):
    """Returns the addresses for a client."""
    for host in hosts:
        host.start(*flags, peers=hosts)
    wait_ready(*hosts)
    return [host.http for host in hosts]


def command(*words, status=0):
    done = subprocess.run([*MULTIRAFT, *map(str, words)], capture_output=True, text=True, check=False)
    assert done.returncode == status, done.stdout + done.stderr
    assert "Traceback" not in done.stderr
    return done.stdout + done.stderr * bool(status)
