"""What is made of the exception that stops a replica."""

import errno
import sqlite3
from contextlib import closing

import pytest

from multiraft import GroupFailed, LaterVersion, SnapshotInvalid, StateMachineFailed
from multiraft.engine.groups.causes import is_storage_error
from multiraft.engine.groups.guard import PromiseBroken, caught, failure_in


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (OSError(errno.EIO, ""), True),
        (OSError(errno.ENOSPC, ""), True),
        (SnapshotInvalid("checksum"), True),
        (GroupFailed("damaged log"), True),
        (OSError(errno.ENOENT, "a file of the next release"), False),
        (ConnectionError(), False),
        (TimeoutError(), False),
        (ImportError(), False),
        (LaterVersion("format 9"), False),
    ],
)
def test_only_errors_of_storage_count_as_such(error, expected):
    of_merge = GroupFailed("the other group is stopped")
    of_merge.__cause__ = failure_in(1, "apply", error)
    assert is_storage_error(of_merge) == is_storage_error(of_merge.__cause__) == expected


@pytest.mark.parametrize("content", [b"", b"damaged" * 100], ids=["no table", "damaged"])
def test_a_damaged_sqlite_file_is_a_storage_error_and_a_missing_table_is_not(tmp_path, content):
    (tmp_path / "db").write_bytes(content)
    with closing(sqlite3.connect(tmp_path / "db")) as db, pytest.raises(sqlite3.Error) as raised:
        db.execute("select * from fees")
    assert is_storage_error(raised.value) == bool(content)


@pytest.mark.parametrize("base", [Exception, BaseException, PromiseBroken, StateMachineFailed])
@pytest.mark.parametrize(
    "text", ["\x1b[2J\n\x9b\udc80", "\0" * 500_000, None], ids=["escapes", "long", "raises"]
)
def test_the_text_of_an_exception_is_escaped_and_cut(base, text):
    kind = type("Odd", (base,), {"__repr__": lambda _: text, "__str__": lambda _: text})
    for error in (kind(), base(text)):
        said = str(failure_in(1, "apply", caught("apply", error)))
        assert said.isprintable()
        assert len(said) < 600
