"""Small files of a data folder that are replaced as a whole: JSON objects that name their format."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import closing
from typing import Any, Final

from multiraft.errors import NO_ROOM, StorageFailed, StorageFull
from multiraft.interfaces import Files

FORMAT: Final = 1


def read_values(files: Files, path: str) -> dict[str, Any] | None:
    """What `replace_values` wrote; None: there is no such file.

    Raises:
        StorageFailed: The file is damaged or does not read, or a later version wrote it.
    """
    data = read_file(files, path)
    return None if data is None else values_in(path, data)


def read_file(files: Files, path: str) -> bytes | None:
    """All of a file; None: there is none. Raises: StorageFailed."""
    try:
        if not files.exists(path):
            return None
        with closing(files.open(path)) as file:
            return file.read(0, file.size())
    except OSError as error:
        raise StorageFailed(f"{path}: {error.strerror or error}") from error


def values_in(path: str, data: bytes, newest: int = FORMAT) -> dict[str, Any]:
    """A JSON object without its format. Raises: StorageFailed, as `read_values`."""
    try:
        values = json.loads(data)
        written = int(values.pop("format"))
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise damaged(path, error) from None
    if not FORMAT <= written <= newest:
        raise StorageFailed(
            f"{path} has format {written}, and this version of multiraft knows format {newest}: start "
            "the host with the version that ran here last"
        )
    assert isinstance(values, dict), "what has a pop of a name is an object"
    return values


def damaged(path: str, error: Exception) -> StorageFailed:
    return StorageFailed(f"{path} is damaged ({error!r}); keep the data directory, and see docs/recovery.md")


def replace_values(files: Files, folder: str, name: str, values: Mapping[str, Any]) -> None:
    """Replace the file by one with `values`, durably. Raises: StorageFailed."""
    replace_file(files, folder, name, json.dumps({"format": FORMAT, **values}).encode())


def replace_file(files: Files, folder: str, name: str, data: bytes) -> None:
    """Put `data` in the file's place, so that a power cut leaves the old or the new, and sync it.

    Raises: StorageFailed.
    """
    path = f"{folder}/{name}"
    temporary = path + ".tmp"
    try:
        with closing(files.open(temporary, create=True)) as file:
            file.truncate(0)
            file.write(0, data)
            file.sync()
        files.rename(temporary, path)
        files.sync_folder(folder)
    except OSError as error:
        raise not_written(path, error) from error


def not_written(path: str, error: OSError) -> StorageFailed:
    kind = StorageFull if error.errno in NO_ROOM else StorageFailed
    return kind(f"{path}: {error.strerror or error}")
