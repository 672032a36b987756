"""Signals reach a host whose event loop is stuck."""

import subprocess
import sys

PROGRAM = """
import signal, time, trio
from multiraft.kv import stopping

async def main():
    stopping.AT_ONCE_S = 0.1
    host = stopping.Stopping(drain_s=3600)
    host.up = True
    with host.listening():
        signal.raise_signal(signal.SIGTERM)
        signal.raise_signal(signal.SIGTERM)
        time.sleep(3600)

trio.run(main)
"""


def test_a_second_signal_stops_a_host_that_could_not_act_on_the_first():
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, timeout=120, check=False)
    assert done.returncode == 1
    assert b"shutdown timed out" in done.stderr
