"""The part of record.py for releases with `serve --machines`. It writes, in the working directory:

served/ordered.py           the application, as the release's manual has it
served/explicit/0 … 5       six killed hosts in two copysets, with created, split and dropped ranges
served/auto/0               one killed host, whose ranges were split and merged
served/*/backup             their backups, taken between the two phases
served/*/ranges.json        where the ranges were, for test_served.py to compare with
"""

import json
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import httpx

from multiraft import sync
from multiraft.cli.ports import free_ports

HOSTS = {"explicit": 6, "auto": 1}
GROUPS = {"explicit": 0, "auto": 1}
PHASES = (b"saved", b"later")
KEYS = (b"a", b"b", b"bm", b"d", b"e", b"f")
MULTIRAFT = (sys.executable, "-IB", "-m", "multiraft")


def get(http, path):
    for _ in range(900):
        with suppress(httpx.HTTPError):
            return httpx.get(f"http://{http}{path}", trust_env=False, verify=False).raise_for_status()
        time.sleep(0.1)
    raise TimeoutError(path)


@contextmanager
def serving(folder, kind, *flags, directories=(), machines="ordered:Store"):
    """Yields the HTTP addresses of hosts on new ports, and then kills them."""
    directories = directories or [f"{kind}/{n}" for n in range(HOSTS[kind])]
    peers, http = (sorted(f"127.0.0.1:{port}" for port in free_ports(len(directories))) for _ in range(2))
    command = [*MULTIRAFT, "serve", f"--machines={machines}", f"--groups={GROUPS[kind]}", *flags]
    command += [f"--peers={','.join(peers)}", "--set=segment_bytes=65536"]
    with ExitStack() as stack:
        for n, directory in enumerate(directories):
            own = ["--data-dir", directory, "--listen", peers[n], "--http", http[n], f"--machine=m{n % 3}"]
            stack.callback(stack.enter_context(subprocess.Popen([*command, *own], cwd=folder)).kill)
        for each in http:
            get(each, "/ready")
        yield http


def ranges(http):
    """In the order of their keys."""
    groups = get(http, "/admin/cluster").json()["groups"]
    return {str(each["id"]): each["hosts"] for each in groups}


def record(kind):
    with serving("served", kind) as http, sync.connect_cluster(http) as cluster:

        def cli(*words):
            subprocess.run([*MULTIRAFT, *words, "--host", http[0]], check=True)
            time.sleep(3)  # the table follows

        def write(phase):
            for key in KEYS:
                cluster.propose(key, phase, idempotency_key=(key + phase).decode())

        for start in b"abcdef" if kind == "explicit" else ():
            cluster.create_range(bytes([start]), bytes([start + 1]))
        write(PHASES[0])
        cli("split", [*ranges(http[0])][kind == "explicit"], "--at", "bm")
        if kind == "explicit":
            cluster.drop_range(b"c")
        else:
            cli("split", [*ranges(http[0])][1], "--at", "e")
            cli("merge", *[*ranges(http[0])][:2])
        cli("backup", f"served/{kind}/backup")
        cli("cluster", "pause")
        write(PHASES[1])
        time.sleep(10)  # moves end, and hosts save the table
        Path(f"served/{kind}/ranges.json").write_text(json.dumps(ranges(http[0])))


if __name__ == "__main__":
    Path("served").mkdir()
    shutil.copy(Path(__file__).parents[2] / "docs/examples/ordered.py", "served")
    for each in HOSTS:
        record(each)
