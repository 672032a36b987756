"""What a power cut would leave of real files, judged by the syncs that multiraft and SQLite make.

SQLite's own syncs cannot be seen from Python. They are watched through a VFS (https://sqlite.org/vfs.html)
that passes every call on to the usual one.
"""

import _sqlite3
import ctypes
import itertools
import os
from contextlib import ExitStack, contextmanager
from ctypes import CFUNCTYPE, POINTER, Structure, c_char_p, c_int, c_void_p
from pathlib import Path
from unittest.mock import patch

import pytest

from multiraft.runtime import system

Open = CFUNCTYPE(c_int, c_void_p, c_void_p, c_void_p, c_int, c_void_p)
Sync = CFUNCTYPE(c_int, c_void_p, c_int)
JOURNALS = ("-wal", "-journal")


class Vfs(Structure):
    """`sqlite3_vfs`, version 3."""

    _fields_ = (
        ("sizes", c_int * 3),
        ("next", c_void_p),
        ("name", c_char_p),
        ("data", c_void_p),
        ("open", Open),
        ("others", c_void_p * 15),
    )


class Methods(Structure):
    """`sqlite3_io_methods`, version 3. An open file begins with a pointer to them."""

    _fields_ = (("version", c_int), ("before", c_void_p * 4), ("sync", Sync), ("after", c_void_p * 13))


_KEPT = []
"""C structures and callbacks. A connection that outlives its test still points to them."""


@contextmanager
def sqlite_syncs(synced):
    """Calls `synced(path, is_first)` when SQLite syncs a file that it has opened meanwhile."""
    try:
        library = ctypes.CDLL(getattr(_sqlite3, "__file__", None))
        library.sqlite3_vfs_find.restype = POINTER(Vfs)
    except (AttributeError, OSError):
        pytest.skip("this Python hides the functions of SQLite")
    usual = library.sqlite3_vfs_find(None)

    def open_file(_, name, file, flags, used_flags):
        status = usual.contents.open(usual, name, file, flags, used_flags)
        if status == 0 and name:
            path, count = os.fsdecode(ctypes.string_at(name)), itertools.count()
            pointer = ctypes.cast(file, POINTER(POINTER(Methods)))
            real = Methods.from_buffer_copy(pointer[0].contents)
            watched = Methods.from_buffer_copy(real)
            watched.sync = Sync(lambda *given: synced(path, not next(count)) or real.sync(*given))
            pointer[0] = ctypes.pointer(watched)
            _KEPT.append(watched)
        return status

    vfs = Vfs.from_buffer_copy(usual.contents)
    vfs.name, vfs.open = b"watched", Open(open_file)
    _KEPT.append(vfs)
    library.sqlite3_vfs_register(ctypes.byref(vfs), 1)
    try:
        yield
    finally:
        library.sqlite3_vfs_unregister(ctypes.byref(vfs))
        library.sqlite3_vfs_register(usual, 1)


class Disk:
    """Remembers what was synced under an empty directory. Files and directories are known by their inodes.

    Attributes:
        before_sync: Called before each sync takes effect: the moments at which most can be lost.
    """

    def __init__(self, root):
        self.before_sync = lambda: None
        self._root = root
        self._data = {}
        self._names = {}
        self._directories = set()
        self._held = ExitStack()

    @contextmanager
    def watching(self):
        sync_all = system.sync_all

        def watched(descriptor):
            inode = os.fstat(descriptor).st_ino
            for path in (self._root, *self._root.rglob("*")):
                if path.stat().st_ino == inode:
                    self._synced(path)
            sync_all(descriptor)

        with self._held, patch.object(system, "sync_all", watched), sqlite_syncs(self._sqlite_synced):
            yield self

    def cut(self, target):
        """Make in `target` what is left if all is lost that was not synced."""
        self._make(target, self._names.get(self._inode(self._root), {}))
        return target

    def cuts(self, directory):
        """For each set of the unsynced names in `directory` that may survive, the files that are left."""
        durable, now = self._names.get(self._inode(directory), {}), self._list(directory)
        changed = sorted(name for name in durable.keys() | now.keys() if durable.get(name) != now.get(name))
        for kept in itertools.product((durable, now), repeat=len(changed)):
            names = durable | {name: each.get(name) for name, each in zip(changed, kept, strict=True)}
            yield {name: self._data.get(inode, b"") for name, inode in names.items() if inode}

    def _sqlite_synced(self, name, is_first):
        if (path := Path(name)).is_relative_to(self._root) and path.exists():
            self._synced(path)
            if is_first and name.endswith(JOURNALS):  # then SQLite syncs its directory too
                self._synced(path.parent)

    def _synced(self, path):
        self.before_sync()
        if path.is_dir():
            self._names[self._inode(path)] = self._list(path)
        else:
            self._data[self._inode(path)] = path.read_bytes()

    def _list(self, directory):
        return {path.name: self._inode(path) for path in directory.iterdir() if path.name[-4:] != "-shm"}

    def _inode(self, path):
        """It stays open, so that no later file gets its number."""
        descriptor = os.open(path, os.O_RDONLY)
        self._held.callback(os.close, descriptor)
        inode = os.fstat(descriptor).st_ino
        if path.is_dir():
            self._directories.add(inode)
        return inode

    def _make(self, target, names):
        target.mkdir()
        for name, inode in names.items():
            if inode in self._directories:
                self._make(target / name, self._names.get(inode, {}))
            else:
                (target / name).write_bytes(self._data.get(inode, b""))
