"""The version of a library on which the results of a state machine depend."""

from __future__ import annotations

from multiraft.errors import StorageFailed


class OtherLibrary(StorageFailed):
    """A replica lags behind a change of the version. Its host is sound, and a copy of the state mends it."""


def library_of(kind: type) -> str:
    """The `library_version` of a state machine's class, with its build if that is known. Empty: none."""
    version = getattr(kind, "library_version", None)
    # A subclass that lists hooks of its own keeps that of its base.
    hooks = (vars(base).get("multiraft_hooks") for base in kind.__mro__)
    is_hook = any(isinstance(each, (tuple, list, set)) and "library_version" in each for each in hooks)
    if not (is_hook and isinstance(version, str) and version):
        return ""
    build = getattr(kind, "_multiraft_library_build", "")
    return f"{version} (build {build})" if build else version


def are_alike(one: str, other: str) -> bool:
    """What is unknown matches everything. Hosts of 0.7 name no build."""
    shorter, longer = sorted((one, other), key=len)
    return shorter in ("", longer, longer.partition(" (build ")[0])


def writer_of(path: str) -> str | None:
    """The version of SQLite that has last written a `SqliteMachine`'s file. None: it is no such file.

    Call it only while this process has no connection to the file: closing any descriptor frees its locks.
    """
    try:
        with open(path, "rb") as file:
            header = file.read(100)
    except FileNotFoundError:
        return None
    if header[68:72] != b"mrft":
        return None
    number = int.from_bytes(header[96:100])
    return f"{number // 1_000_000}.{number // 1000 % 1000}.{number % 1000}"
