"""Who a host is: an id made once for its data folder, and a count of its starts.

Both are on disk before the host says hello to anybody, so that no two hosts, and no two starts
of one host, can be taken for each other.

What a hello promises to leaders with leases is on disk before, too (multiraft/agreement.py): a host that
restarts with shorter timers, or without leases, has to keep to what it said before.

The file also says how far the log had come at the last start or clean stop. The place where a log ends only
ever grows. So a log that ends before that has lost its newest part, although it looks whole: half of a folder
was copied, or a part came back from a backup.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable

import attrs

from multiraft.engine.host.replace import damaged, read_values, replace_values
from multiraft.errors import ClusterMismatch, StorageFailed
from multiraft.interfaces import Files, Random
from multiraft.types import RANDOM_ID_MAX

NAME = "host.json"
MET = "met.json"
"""Which starts of other hosts were met (transport/starts.py)."""

STARTS_KEPT = 64

LogEnd = tuple[int, int]
"""A segment's number, and a byte in it."""


@attrs.frozen
class Identity:
    """What `host.json` holds."""

    cluster_id: str
    host_id: int
    epoch: int
    promise_us: int = 0
    """The longest promise that may still hold, made by this start or an earlier one."""
    log_end: LogEnd = (0, 0)
    """The log has been that far."""
    starts: tuple[int, ...] = ()
    """Random numbers of this start and of those before it, newest first: they tell copies apart."""
    stale: str = ""
    """Why no host may run on this folder any more: another copy of it is the one that counts."""


def start_identity(
    files: Files,
    data_dir: str,
    cluster_id: str,
    random: Random,
    *,
    promise_us: int = 0,
    log_end: LogEnd = (0, 0),
    is_known: Callable[[], bool] = lambda: False,
) -> Identity:
    """Read the folder's identity, or make one, with the epoch one higher and synced to disk.

    `promise_us`: what this start is going to promise. A longer promise of an earlier one stays in the
    file until `forget_promise`, however often the host is started meanwhile.

    `log_end`: where the log goes on; that is on disk. `is_known`: whether it has groups with members on other
    hosts, which know this one by its id.

    Raises:
        ClusterMismatch: The folder belongs to a host of another cluster.
        StorageFailed: The file is damaged, of a later version, or missing where others know this host.
    """
    if (found := _read(files, data_dir)) is not None:
        if found.cluster_id != cluster_id:
            raise ClusterMismatch(
                f"{data_dir} belongs to a host of cluster {found.cluster_id!r}, not {cluster_id!r}"
            )
        if found.stale:
            raise stale_folder(data_dir, found.stale)
        promise_us = max(found.promise_us, promise_us)
        identity = attrs.evolve(found, epoch=found.epoch + 1, promise_us=promise_us, log_end=log_end)
    elif is_known():
        raise StorageFailed(
            f"{data_dir}/{NAME} is missing, and other hosts would refuse this one without it. Was the data "
            "directory copied in part? Restore the file. If other hosts have its groups, you can instead "
            "remove this host from its groups and start with an empty directory"
        )
    else:
        identity = Identity(cluster_id, random(RANDOM_ID_MAX) + 1, 1, promise_us, log_end)
    starts = (random((1 << 63) - 1) + 1, *identity.starts[: STARTS_KEPT - 1])
    identity = attrs.evolve(identity, starts=starts)
    _write(files, data_dir, identity)
    return identity


def check_never_started(files: Files, data_dir: str) -> None:
    """For a folder without a log, before one is made: a later start would find that one.

    Raises: StorageFailed if it has had a log.
    """
    if _read(files, data_dir) is not None:
        raise StorageFailed(
            f"the log in {data_dir}/wal is missing: mount or restore it. If it is lost, start with an empty "
            "data directory, and --join another host or --restore a backup. To use the snapshots that are "
            f"left instead, move {NAME} away: see 'Restoring a snapshot' in docs/recovery.md"
        )


def forget_promise(files: Files, data_dir: str, identity: Identity, promise_us: int) -> None:
    """The host has run for longer than `identity.promise_us`: from now on only its own promise counts."""
    _write(files, data_dir, attrs.evolve(identity, promise_us=promise_us))


def give_up(files: Files, data_dir: str, reason: str) -> StorageFailed:
    """The folder is a copy, or old: note in it that no host may run on it again. Returns the error to raise.

    Without the note the next start might be heard, by hosts that have not met the newest start of the right
    folder.
    """
    with contextlib.suppress(StorageFailed):
        if (found := _read(files, data_dir)) is not None:
            _write(files, data_dir, attrs.evolve(found, stale=reason))
    return stale_folder(data_dir, reason)


def stale_folder(data_dir: str, reason: str) -> StorageFailed:
    return StorageFailed(
        f"{data_dir} is a copy or an old backup and cannot be used: {reason}. Start this host with its "
        "newest data directory, or rejoin with an empty one"
    )


def known_log_end(files: Files, data_dir: str) -> LogEnd:
    """How far the log of the folder had come when that was last noted; (0, 0): nobody noted it."""
    found = _read(files, data_dir)
    return (0, 0) if found is None else found.log_end


def note_log_end(files: Files, data_dir: str, end: LogEnd) -> None:
    """The host is closed, and its log ends there. If this cannot be written, the earlier end in the file is
    still true."""
    with contextlib.suppress(StorageFailed):
        if (found := _read(files, data_dir)) is not None:
            _write(files, data_dir, attrs.evolve(found, log_end=end))


def _write(files: Files, data_dir: str, identity: Identity) -> None:
    replace_values(files, data_dir, NAME, attrs.asdict(identity))


def _read(files: Files, data_dir: str) -> Identity | None:
    path = f"{data_dir}/{NAME}"
    if (values := read_values(files, path)) is None:
        return None
    try:
        segment, byte = values.get("log_end", (0, 0))
        return Identity(
            str(values["cluster_id"]),
            int(values["host_id"]),
            int(values["epoch"]),
            int(values["promise_us"]),
            (int(segment), int(byte)),
            tuple(int(each) for each in values.get("starts", ())),
            str(values.get("stale", "")),
        )
    except (ValueError, KeyError, TypeError) as error:
        raise damaged(path, error) from None
