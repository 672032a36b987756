"""A table in memory finds no room: its host waits for that, and goes on."""

from __future__ import annotations

import os
import threading
from pathlib import Path

import pytest

from multiraft.errors import StorageFull
from multiraft.ranges.state import rocks
from multiraft.ranges.state.rocks import Database
from tests.field.mishaps.disk import small_disk

pytestmark = pytest.mark.slow  # RocksDB looks for room every 5 s

VALUE = 1 << 20


def fill(path: Path) -> None:
    found = os.statvfs(path.parent)
    with path.open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, found.f_bavail * found.f_frsize - (1 << 20))


def test_writes_wait_until_there_is_room_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with small_disk(tmp_path / "disk") as mounted:
        if not mounted:
            pytest.skip("a file system cannot be mounted here")
        store = Database(str(tmp_path / "disk" / "rows"), cache_bytes=0)
        store.write({b"%d" % number: os.urandom(VALUE) for number in range(10)})
        other = tmp_path / "disk" / "other-program"
        fill(other)
        with monkeypatch.context() as patch:
            patch.setattr(rocks, "ROOM_S", 0.0)
            with pytest.raises(StorageFull):
                store.flush()
        timer = threading.Timer(1.0, other.unlink)
        timer.start()
        store.write({b"later": b"value"})
        store.replace(b"0", b"5", {b"1": b"one"})
        store.flush()
        timer.join()
        assert [store.get(row) for row in (b"later", b"1", b"3")] == [b"value", b"one", None]
        assert len(store.get(b"7") or b"") == VALUE
        store.close()
