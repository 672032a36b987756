"""`check_machine` uses locks and threads as a host does."""

import fcntl
import os
import sqlite3
import threading
from contextlib import ExitStack, closing
from functools import cache, partial

import pytest

from docs.examples.ordered import Range, Store
from multiraft import HostConfig, sync
from multiraft.cluster import ClusterConfig
from multiraft.sqlite import SqliteMachine
from multiraft.testing import check_machine

OPEN = set()
PROPOSALS = [(b"%d" % (n % 3), b"x") for n in range(10)]


class Locking(Store):
    def __init__(self, data_dir):
        with (data_dir / "locked").open("w") as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            self.lock = os.dup(file.fileno())
        OPEN.add(self)
        super().__init__(data_dir)

    def close(self):
        super().close()
        os.close(self.lock)
        OPEN.remove(self)


class OneThread(Store):
    def connect(self):
        return sqlite3.connect(self.path, isolation_level=None)


class NotBlocking(Store):
    def __call__(self, group):
        return type("Inline", (Range,), {"blocking": False})(self, group)


class Yielding(Store):
    def __call__(self, group):
        return type("Lazy", (Range,), {"snapshot": lambda own: (yield from Range.snapshot(own))})(self, group)


class CommitsInClose(Store):
    def __call__(self, group):
        self.db.execute("SAVEPOINT until_close")
        return type("Unsynced", (Range,), {"sync": lambda _: None})(self, group)

    def close(self):
        self.db.commit()
        super().close()


class Unrepeatable(SqliteMachine):
    def write(self, db, entry):
        db.execute(f"CREATE TABLE t{entry.index} AS SELECT ?", [os.urandom(8)])


def test_a_difference_that_no_result_shows_is_found():
    with pytest.raises(AssertionError, match="canonical_state"):
        check_machine(Unrepeatable, PROPOSALS, seeds=1)


def test_a_store_that_is_kept_for_all_starts_passes():
    class Kept(Store):
        def connect(self):
            return stack.enter_context(closing(super().connect()))

    with ExitStack() as stack:
        check_machine(cache(Kept), PROPOSALS, seeds=0)


def test_a_store_is_closed_before_it_is_opened_again(tmp_path):
    for make in (Locking, partial(Locking, tmp_path)):
        check_machine(make, PROPOSALS, seeds=3)
    Locking(tmp_path).close()


@pytest.mark.parametrize(
    ("store", "problem"),
    [
        (OneThread, "in another"),
        (Yielding, "`yield`"),
        (NotBlocking, "sync in another thread"),
        (CommitsInClose, "sync and a crash"),
    ],
)
def test_what_would_fail_on_a_host_is_found(store, problem):
    with pytest.raises(AssertionError, match=problem):
        check_machine(store, PROPOSALS, seeds=0)


def test_a_blocking_machine_is_synced_by_the_thread_that_applies(tmp_path, monkeypatch):
    def noting(method):
        return lambda *arguments: threads.setdefault(method, threading.get_ident()) and method(*arguments)

    threads = {}
    for name in ("apply", "sync"):
        monkeypatch.setattr(Range, name, noting(getattr(Range, name)))
    host = HostConfig(data_dir=tmp_path, listen="127.0.0.1:0", drain_s=0, snapshot_interval_entries=5)
    with sync.open_cluster(ClusterConfig(host=host), Store) as cluster:
        while len(threads) < 2:
            cluster.propose(b"a", b"1")
    assert len({*threads.values()}) == 1
