"""The rows of a host, in a RocksDB folder that is opened again and again."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from multiraft.kv.rocks import Database

MISSES = 100


def bytes_read() -> int:
    """By this process so far, from wherever: proc(5)."""
    first = Path("/proc/self/io").read_text(encoding="ascii").splitlines()[0]
    return int(first.removeprefix("rchar: "))


@pytest.mark.parametrize("earlier", [0, 1, 2])
def test_rows_that_are_not_there_are_not_looked_for_in_files(tmp_path: Path, earlier: int) -> None:
    """At any start. Else each costs a read of whatever is beside it, and most writes look for a row first."""
    for _ in range(earlier):
        Database(str(tmp_path), cache_bytes=64 << 20).close()
    database = Database(str(tmp_path), cache_bytes=64 << 20)
    database.write({b"a": b"", b"m": b"x" * (4 << 20), b"z": b""})
    database.flush()
    assert database.get(b"b") is None, "the file is open now"
    before = bytes_read()
    assert [database.get(b"b%d" % number) for number in range(MISSES)] == [None] * MISSES
    assert bytes_read() - before < MISSES / 5 * (4 << 20)
    assert database.get(b"z") == b""
    database.close()


def test_no_number_of_files_stops_a_write(tmp_path: Path) -> None:
    """It would keep Python's global lock until they are merged, for seconds. While there is no room for
    merges a host may write some thousand files."""
    Database(str(tmp_path), cache_bytes=0).close()
    options = max(tmp_path.glob("OPTIONS-*")).read_text(encoding="ascii")
    for what in ("slowdown", "stop"):
        _, found, limit = options.partition(f"level0_{what}_writes_trigger=")
        assert found
        assert int(limit.split()[0]) > 1_000_000


def test_merges_are_turned_off_on_a_disk_without_a_free_byte(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """RocksDB cannot write down its options then. That is no reason to stop the host."""
    database = Database(str(tmp_path), cache_bytes=0)
    full = Exception("IO error: Unable to persist options.: IO error: No space left on device")
    with monkeypatch.context() as patch:
        patch.setattr(database, "can_merge", lambda _: False)
        patch.setattr(database, "_db", Mock(live_files=list, set_options=Mock(side_effect=full)))
        database.watch_room()
        assert not database._merging
    database.close()


def test_a_file_that_does_not_get_whole_keeps_no_room(tmp_path: Path) -> None:
    """Whatever is made of the error, as where a group stops with it."""
    database = Database(str(tmp_path / "kv"), cache_bytes=0)

    def broken() -> Iterator[tuple[bytes, bytes]]:
        yield b"a", b""
        raise KeyError("no more")

    with pytest.raises(KeyError) as kept:
        database.ingest(broken(), str(tmp_path / "room"))
    assert kept.tb is not None
    assert not [fd for fd in Path("/proc/self/fd").iterdir() if str(tmp_path / "room") in _target(fd)]
    database.close()


def _target(link: Path) -> str:
    try:
        return str(link.readlink())
    except FileNotFoundError:  # the descriptor that the folder itself was read with
        return ""
