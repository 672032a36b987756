"""docs/tutorial.md as written, under uvicorn, and then under load while a host is killed.

MULTIRAFT_TEST_BIN names the `bin` directory of another installation to test.
"""

import os
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from pathlib import Path

import httpx
import pytest

from tests.formats.test_rolling import eventually, get
from tests.pages.test_tutorial import BLOCK, ROOT, Block, Reader

BLOCKS = [
    Block(kind or key, title or terminal, text)
    for kind, title, text, key, terminal in BLOCK.findall((ROOT / "docs/tutorial.md").read_text("utf-8"))
]


def until(condition):
    deadline = time.monotonic() + 90
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


class LedgerReader(Reader):
    def __init__(self, folder):
        super().__init__(folder)
        del self.environment["PYTHONPATH"]
        programs = os.environ.get("MULTIRAFT_TEST_BIN", Path(sys.executable).parent)
        self.environment["PATH"] = f"{programs}:{os.environ['PATH']}"

    def here(self, text):
        return super().here(text).replace("--port 900", f"--port {self.decades['900']}")

    def wait_until_up(self, terminal):
        if terminal == "terminal 3":  # the application gives up if the hosts start slowly
            for number in "123":
                url = self.here(f"http://127.0.0.1:800{number}/ready")
                eventually(lambda url=url: get(url).is_success)
        elif terminal == "terminal 4":
            until(lambda: self.said(terminal).count("startup complete") >= 2)


@pytest.fixture
def reader(tmp_path):
    reader = LedgerReader(tmp_path)
    yield reader
    for name, process in sorted(reader.terminals.items(), reverse=True):
        process.send_signal(signal.SIGTERM if name == "terminal 4" else signal.SIGKILL)  # it has workers
        process.wait()
        sys.stdout.write(reader.said(name)[-3000:])


@pytest.mark.waits
@pytest.mark.slow
@pytest.mark.release
def test_the_ledger_survives_a_killed_host(reader):
    for block, after in pairwise(BLOCKS):
        match block:
            case Block("python"):
                reader.write(block)
            case Block("sh", ""):
                reader.type(block.text, after.text)
            case Block("sh", terminal) if terminal != "install":
                reader.start(terminal, block.text.strip())
            case Block("Ctrl-C", terminal):
                with httpx.Client(
                    base_url=reader.here("http://127.0.0.1:9001"),
                    timeout=90,
                    trust_env=False,
                    headers={"Connection": "close"},
                ) as web:
                    kill_under_load(web, reader.terminals[terminal])


def kill_under_load(web, host):
    """Every transfer succeeds at the first try and once, and the feed has each balance once, in order."""
    paid, seen, stop = {f"till{n}": 0 for n in range(6)}, {}, threading.Event()

    def pay(account):
        while not stop.is_set():
            for _repeat in range(1 + paid[account] % 2):
                reply = web.post(
                    f"/transfer/bank/{account}/1", headers={"Idempotency-Key": f"{account}-{paid[account]}"}
                )
                assert reply.json().get(account) == paid[account] + 1, reply.text
            paid[account] += 1

    def follow(cursor, is_done):
        while not is_done():
            page = web.get("/changes", params={"after": cursor}).raise_for_status().json()
            cursor = page["cursor"]
            for account, balance in page["changes"]:
                seen.setdefault(account, []).append(balance)
        return cursor

    cursor = follow("", lambda: len(seen) == 3)
    with ThreadPoolExecutor(len(paid)) as pool:
        payers = pool.map(pay, paid)
        try:
            cursor = follow(cursor, lambda: len(seen["bank"]) > 30)
            host.kill()
            before = sum(paid.values())
            cursor = follow(cursor, lambda: len(seen["bank"]) > before + 60)
        finally:
            stop.set()
            list(payers)
    total = sum(paid.values())
    follow(cursor, lambda: sum(map(len, seen.values())) >= 3 + 2 * total)
    assert seen["bank"] == [-100 - n for n in range(total + 1)]
    for account, count in paid.items():
        assert seen[account] == [*range(1, count + 1)]
        assert web.get(f"/balance/{account}").json() == count
