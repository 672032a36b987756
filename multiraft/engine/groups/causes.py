"""Whether a replica was stopped by its storage, which a new replica cures, or by its host's code.

A new replica starts from a snapshot. That would carry outdated code past the entry that has to stop it.
"""

from __future__ import annotations

import errno
from typing import Final

from multiraft.errors import (
    NO_ROOM,
    CorruptRecord,
    GroupFailed,
    SnapshotInvalid,
    StateMachineFailed,
    StorageFailed,
)

CAUSES_MAX: Final = 8
DISK_ERRORS: Final = NO_ROOM | {
    getattr(errno, name, errno.EIO)
    for name in ("EIO", "EROFS", "ENXIO", "ENODEV", "ESTALE", "EBADMSG", "EUCLEAN")
}
"""A missing file, a denied access or a network error is as likely to come from a release."""
SQLITE_ERRORS: Final = ("SQLITE_IOERR", "SQLITE_CORRUPT", "SQLITE_FULL", "SQLITE_NOTADB")
WAITS: Final = (
    "; it waits for a restart with new code or, if other hosts run the group, for `multiraft remove`"
)


def causes(error: BaseException | None) -> list[BaseException]:
    """The error and its explicit causes, the original one last."""
    found: list[BaseException] = []
    while error is not None and len(found) < CAUSES_MAX:
        found.append(error)
        error = error.__cause__
    return found


def is_storage_error(error: BaseException | None) -> bool:
    return any(map(_is_of_storage, causes(error)))


def _is_of_storage(error: BaseException) -> bool:
    if isinstance(error, OSError):
        return error.errno in DISK_ERRORS or (type(error) is OSError and error.errno is None)
    if isinstance(error, GroupFailed):
        return error.__cause__ is None  # otherwise an entry was unknown, or another group has stopped
    is_sqlite = str(getattr(error, "sqlite_errorname", "")).startswith(SQLITE_ERRORS)
    return is_sqlite or isinstance(error, (StorageFailed, CorruptRecord, SnapshotInvalid))


def stop_reason(error: BaseException | None, limit: int) -> str:
    """For status, in at most `limit` characters."""
    waits = isinstance(error, (StateMachineFailed, GroupFailed)) and not is_storage_error(error)
    advice = WAITS if waits else ""
    return str(error)[: limit - len(advice)] + advice
