"""Runs a command as on a bad machine: beside busy loops, and with all its processes paused again and again.

python -m tests.stressed [--loops 4] [--pause 0.3] COMMAND...
"""

import argparse
import random
import subprocess
import sys
import time
from contextlib import ExitStack, suppress

import psutil

# It ends with its parent, however that ends.
BUSY_LOOP = "import os\nparent = os.getppid()\nwhile os.getppid() == parent: sum(range(100_000))"
BETWEEN_PAUSES_S = (1.0, 5.0)


def pause(root, seconds):
    """Parents stop first and resume last, so that a host which its test has paused is left paused."""
    with ExitStack() as paused:
        generation = [root]
        while generation:
            children = []
            for process in generation:
                with suppress(psutil.Error):
                    if process.status() != psutil.STATUS_STOPPED:
                        process.suspend()
                        paused.callback(resume, process)
                    children += process.children()
            generation = children
            time.sleep(0.01)  # signals that these have sent arrive
        time.sleep(seconds)


def resume(process):
    with suppress(psutil.Error):
        process.resume()


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--loops", type=int, default=4)
    parser.add_argument("--pause", type=float, default=0.3)
    parser.add_argument("command", nargs=argparse.REMAINDER)
    options = parser.parse_args()
    with ExitStack() as loops:
        for _ in range(options.loops):
            loops.callback(loops.enter_context(subprocess.Popen([sys.executable, "-c", BUSY_LOOP])).kill)
        command = subprocess.Popen(options.command)
        while True:
            with suppress(subprocess.TimeoutExpired):
                return command.wait(random.uniform(*BETWEEN_PAUSES_S))
            pause(psutil.Process(command.pid), options.pause)


if __name__ == "__main__":
    sys.exit(main())
