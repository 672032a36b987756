"""The operating system's files: the only module of the storage layer that calls the OS."""

from __future__ import annotations

import errno
import fcntl
import os
import stat
import threading
from collections.abc import Callable
from contextlib import closing, suppress

from multiraft.errors import NO_ROOM, DataDirInUse, StorageFailed, StorageFull
from multiraft.interfaces import Files
from multiraft.runtime import system
from multiraft.runtime.forks import Descriptor, close_on_fork

__all__ = ["OsFile", "OsFiles", "size_of", "storage_error"]


# Errors of file systems that lack an operation. No standard says which one they return.
_MISSING = frozenset(
    {errno.EOPNOTSUPP, errno.ENOTSUP, errno.ENOSYS, errno.EINVAL, errno.ENOTTY, errno.ENOLCK}
)
_ZEROS = bytes(1 << 20)

# flock(2) already refuses a second open file of this process, but some network file systems
# turn it into record locks, which belong to the process: hence a list of our own.
_held: set[str] = set()
_locked: dict[str, tuple[int, int]] = {}
"""Device and inode of each, by the path that was given."""
_held_guard = threading.Lock()
os.register_at_fork(after_in_child=_held.clear)


def storage_error(error: BaseException, doing: str) -> StorageFailed:
    """Translate what the OS said; the one place where `OSError` becomes ours.

    `StorageFull` for a full disk or quota, `StorageFailed` for everything else.
    """
    if isinstance(error, StorageFailed):
        return error
    kind = StorageFull if isinstance(error, OSError) and error.errno in NO_ROOM else StorageFailed
    translated = kind(f"{doing}: {error}")
    translated.__cause__ = error
    return translated


def size_of(files: Files, path: str) -> int:
    with closing(files.open(path)) as file:
        return file.size()


def _lacking(error: OSError, path: str, what: str) -> OSError:
    """`error`; or, where the file system lacks what durability needs, an error that says so."""
    if error.errno not in _MISSING:
        return error
    text = (
        f"the file system of {path} cannot {what}; the data directory needs one that can, such as ext4 or XFS"
    )
    return OSError(error.errno, text)


def _place(found: os.stat_result) -> tuple[int, int]:
    return found.st_dev, found.st_ino


def _check_same(lock: str) -> None:
    """If `lock` is locked: whether that is still the file of this name.

    Else the folder was deleted, moved or replaced beneath its host. Most of what that still wrote would be in
    files without a name, and gone with it; and another host could start there.

    Raises: StorageFailed.
    """
    known = _locked.get(lock)
    if known is None:
        return
    try:
        same = _place(os.stat(lock)) == known
    except FileNotFoundError:
        same = False
    if not same:
        folder = os.path.dirname(lock)
        raise StorageFailed(
            f"{folder} was deleted, moved or replaced while its host ran. Put it back and restart, or "
            "replace the host"
        )


class OsFile:
    """An open file; positional reads and writes, so that it has no state but the descriptor."""

    __slots__ = ("_fd",)

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def fileno(self) -> int:
        return self._fd

    def read(self, offset: int, size: int) -> bytes:
        data = os.pread(self._fd, size, offset)
        if len(data) == size or not data:
            return data
        pieces = [data]
        missing = size - len(data)
        while missing:  # pread stops at 2 GiB and at signals; only an empty answer means the end
            data = os.pread(self._fd, missing, offset + size - missing)
            if not data:
                break
            pieces.append(data)
            missing -= len(data)
        return b"".join(pieces)

    def write(self, offset: int, data: bytes) -> None:
        done = os.pwrite(self._fd, data, offset)
        while done < len(data):
            done += os.pwrite(self._fd, memoryview(data)[done:], offset + done)

    def allocate(self, size: int) -> None:
        at = os.fstat(self._fd).st_size
        if size <= at:
            return
        try:
            system.allocate(self._fd, size)
        except OSError as error:
            if error.errno not in _MISSING:
                raise
            # Written zeros reserve room as well: a full disk is found out now, not by a batch.
            while at < size:
                self.write(at, _ZEROS[: size - at])
                at += len(_ZEROS)

    def truncate(self, size: int) -> None:
        os.ftruncate(self._fd, size)

    def size(self) -> int:
        return os.fstat(self._fd).st_size

    def sync(self) -> None:
        try:
            system.sync_data(self._fd)
        except OSError as error:
            raise _lacking(error, "this file", "sync it") from error

    def close(self) -> None:
        os.close(self._fd)


class OsFiles:
    """`Files` on the real file system."""

    def open(self, path: str, *, create: bool = False) -> OsFile:
        flags = os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT if create else 0)
        return OsFile(os.open(path, flags, 0o600))

    def exists(self, path: str) -> bool:
        # Not `os.path.exists`: that says no whatever the error is. A host would take a file that does not
        # read for one that was never written, forget what it promised there, and write it anew.
        try:
            os.stat(path)
        except (FileNotFoundError, NotADirectoryError):
            return False
        return True

    def list(self, folder: str) -> list[str]:
        return sorted(os.listdir(folder))

    def make_folder(self, path: str) -> None:
        parent = os.path.dirname(os.path.abspath(path))
        if not os.path.lexists(parent):  # makedirs applies the mode to the last directory only
            self.make_folder(parent)
        os.makedirs(path, 0o700, exist_ok=True)

    def rename(self, source: str, target: str) -> None:
        os.replace(source, target)

    def remove(self, path: str) -> None:
        """Remove a file, or a folder that is empty."""
        if stat.S_ISDIR(os.lstat(path).st_mode):
            os.rmdir(path)
        else:
            os.unlink(path)

    def sync_folder(self, path: str) -> None:
        fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            system.sync_all(fd)
        except OSError as error:
            # Without this sync a power cut can take the name of a segment that others count on.
            raise _lacking(error, path, "sync directories") from error
        finally:
            os.close(fd)

    def room(self, folder: str) -> tuple[int, int]:
        _check_same(f"{folder}/lock")
        found = os.statvfs(folder)
        return found.f_bavail * found.f_frsize, found.f_blocks * found.f_frsize

    def lock(self, path: str) -> Callable[[], None]:
        given, path = path, os.path.realpath(path)
        with _held_guard:
            if path in _held:
                raise DataDirInUse(f"{path} is held by another open host of this process")
            file = close_on_fork(Descriptor(os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)))
            try:
                fcntl.flock(file.number, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                file.close()
                raise DataDirInUse(f"{path} is held by another process") from None
            except OSError as error:
                file.close()
                raise _lacking(
                    error, path, "lock files, so two hosts could write to one directory"
                ) from error
            _held.add(path)
            _locked[given] = _place(os.fstat(file.number))

        def unlock() -> None:
            with _held_guard:
                if file.number >= 0:
                    _held.discard(path)
                    _locked.pop(given, None)
                    with suppress(OSError):  # a child that was just forked may still have the descriptor
                        fcntl.flock(file.number, fcntl.LOCK_UN)
                    file.close()

        return unlock
