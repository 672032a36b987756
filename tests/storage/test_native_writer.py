"""The compiled build's log writer, on real files and the real poller."""

import os
import random
import sys
import time
from contextlib import closing
from functools import partial

import pytest

from multiraft.errors import StorageFailed
from multiraft.messages import HardState
from multiraft.runtime.poller import Poller
from multiraft.storage import native_writer
from multiraft.storage.files import OsFiles
from multiraft.storage.reached import read_reached
from multiraft.storage.store import open_store
from multiraft.storage.writer import InlineWriter
from tests.storage.helpers import no_failure, point, run_of

pytestmark = pytest.mark.compiled


class Log:
    def __init__(self, path):
        self.poller, self.done, self.failures, self.payloads = Poller(), [], [], []
        self.open = partial(open_store, OsFiles(), str(path), random=random.randrange, segment_bytes=1 << 19)
        writer = partial(native_writer.NativeWriter, self.poller)
        self.store = self.open(writer=writer, on_failure=self.failures.append)
        batch = self.store.batch()
        batch.create(1, b"", HardState(), point(0))
        self.store.submit(batch, partial(self.done.append, 0))
        self.settle()

    def append(self, payload):
        self.payloads.append(payload)
        batch = self.store.batch()
        batch.append(1, [run_of(len(self.payloads), [payload])])
        self.store.submit(batch, partial(self.done.append, len(self.payloads)))

    def settle(self):
        while len(self.done) <= len(self.payloads) and not self.failures:
            self.poller.turn(3600)

    def recovered(self):
        with closing(self.open(writer=InlineWriter, on_failure=no_failure)) as store:
            group = store.groups()[1]
            return [group.runs(at, at, 1 << 40)[0].payloads[0] for at in range(1, group.last_index() + 1)]


@pytest.fixture
def log(tmp_path, monkeypatch):
    monkeypatch.setattr(native_writer, "REST_S", 3600)
    made = Log(tmp_path)
    yield made
    made.store.close()


@pytest.mark.slow
@pytest.mark.parametrize("rest_s", [0.0, 0.0002, 3600])
def test_batches_finish_in_order_across_rotations_rests_and_closing(log, monkeypatch, rest_s):
    monkeypatch.setattr(native_writer, "REST_S", rest_s)
    draw = random.Random(1)
    pauses = [log.settle, log.poller.turn, partial(time.sleep, 0.0003), lambda: None]
    for _ in range(500):
        draw.choice(pauses)()
        log.append(draw.randbytes(300_000 if draw.random() < 0.02 else draw.randrange(5000)))
    log.store.close()
    log.settle()
    assert log.done == list(range(501))
    assert log.recovered() == log.payloads


def test_a_write_is_synced_while_this_thread_keeps_the_gil(log):
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1000)
    try:
        log.append(b"x")
        deadline = time.monotonic() + 60
        while log.store.pace.busy_since is not None:
            assert time.monotonic() < deadline
        log.poller.checks[0]()
        assert log.done == [0, 1]
    finally:
        sys.setswitchinterval(interval)


def test_an_acknowledged_write_is_noted_in_log_end(log, tmp_path):
    for _ in range(3):
        log.append(b"x")
        log.settle()
        assert read_reached(OsFiles(), str(tmp_path))[:2] == log.store.end


@pytest.mark.parametrize("mode", ["rb", "wb"], ids=["write fails", "sync fails"])
def test_nothing_is_acknowledged_after_a_failure(log, mode):
    log.append(b"kept")
    log.settle()
    with open(os.devnull, mode) as broken:
        os.dup2(broken.fileno(), log.store._appender._file.fileno())
    log.append(b"failed")
    log.append(b"queued")
    log.settle()
    with pytest.raises(StorageFailed):
        log.append(b"refused")
    log.store.close()
    log.poller.turn()
    assert (log.done, len(log.failures)) == ([0, 1], 1)
    assert log.recovered() == [b"kept"]
