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
    # Listed beforehand: on a busy machine that would make the pause several times as long.
    parents = {each: each.info["ppid"] for each in psutil.process_iter(["ppid"])}
    with ExitStack() as paused:
        generation = [root]
        while generation:
            for process in generation:
                with suppress(psutil.Error):
                    if process.status() != psutil.STATUS_STOPPED:
                        process.suspend()
                        paused.callback(resume, process)
            pids = {each.pid for each in generation}
            generation = [each for each, parent in parents.items() if parent in pids]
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
