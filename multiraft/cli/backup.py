"""`multiraft backup` and `restore`: the state of all groups of a host as files, a snapshot each."""

from __future__ import annotations

import io
import os
import shutil
from datetime import datetime
from pathlib import Path
from typing import BinaryIO

import click

from multiraft import system
from multiraft.backup import INDEX, SUFFIX, BackupIndex, file_of, groups_in, read_index
from multiraft.cli.admin import Api, HostRefused, asks_host, timeout_option
from multiraft.cli.exits import DONE, INCOMPLETE
from multiraft.cli.host import for_each
from multiraft.counts import count
from multiraft.errors import ConfigError
from multiraft.host.saved import first_lacking, overlapping, why_incomplete
from multiraft.types import DIRECTORY

MADE_FIRST_INDEX = 2
"""The first index of a group that was made. A group that was split off another begins at a higher one."""

folder_argument = click.argument("folder", metavar="FOLDER", type=click.Path(path_type=Path))


@click.command("backup")
@folder_argument
@timeout_option
@asks_host
def backup(folder: Path, timeout_s: float, api: Api, as_json: bool) -> int:
    """Copy a snapshot of each group of a host into FOLDER, on the machine of that host.

    It has all that was acknowledged before, group by group. Groups that FOLDER has already are left out: so
    give the command for one host after the other where they carry different groups, and again where it was
    interrupted; and a new folder for each backup.

    The exit status is 3 while FOLDER lacks groups that only other hosts have.

    \b
      multiraft backup /backup/monday --host 10.0.0.1:8001
    """
    try:
        folder.mkdir(0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError("FOLDER", f"{folder}: {error.strerror}") from None

    def save(group_id: int) -> str | None:
        file = file_of(folder, group_id)
        if file.exists():
            return None
        taken = api.post(f"groups/{group_id}/snapshot", {"latest": True}, timeout_s)
        _copy(Path(taken["path"]), file, api.place)
        return "saved"

    # The directory describes the old cluster alone.
    ids = [row["id"] for row in api.groups() if row["id"] != DIRECTORY]
    ranges = _ranges(api)
    # Before the snapshots, so that an interrupted backup is recognised as incomplete.
    if ids:
        _extend_index(folder, ids, all_keys=bool(ranges))
    status = for_each(ids, save, as_json, nothing=_saved_before(folder))
    if _ranges(api) != ranges or (not ranges and _divided(ids, api)):
        raise HostRefused(
            f"groups were divided or united meanwhile: begin again, with another folder than {folder}"
        )
    if ids and status == DONE:
        _check_keys(folder, "begin again, with another folder")
    missing = sum(not file_of(folder, group_id).exists() for group_id in ranges)
    if status != DONE or not ranges:
        return status
    if missing:
        more = (
            f"other hosts have {count(missing, 'group')} more of the cluster: give the command for those, too"
        )
        click.echo(more, err=as_json)
        return INCOMPLETE
    if (key := first_lacking(groups_in(folder))) is not None:
        raise HostRefused(
            f"{folder} lacks the keys from {key!r} on, as groups were united since the first files were "
            "saved: begin again, with another folder"
        )
    return DONE


@click.command("restore")
@click.option("--partial", is_flag=True, help="Restore what is usable even if files are missing or damaged.")
@folder_argument
@timeout_option
@asks_host
def restore(folder: Path, partial: bool, timeout_s: float, api: Api, as_json: bool) -> int:
    """Make the groups of a backup on a host that does not have them, with it as their only member.

    Others join them then. Groups that the host has are left as they are. The backup is verified first;
    if it is incomplete, nothing is restored.

    \b
      multiraft restore /backup/monday --host 10.0.0.1:8001
    """
    files = groups_in(folder)
    _check_keys(folder, "restore another backup, or single groups with `multiraft recover restore`")
    here = {row["id"] for row in api.groups()}
    if not partial and (reason := why_incomplete(folder)) is not None:
        raise HostRefused(
            f"the backup is incomplete, and nothing was restored: {reason}. Copy it again, or use --partial "
            "to restore the remaining groups"
        )
    if (key := first_lacking(files)) is not None:
        click.echo(f"warning: {folder} has no group for the keys from {key!r} on", err=True)

    def make(group_id: int) -> str | None:
        if group_id in here:
            return None
        api.post(f"groups/{group_id}/restore", {"snapshot": str(files[group_id])}, timeout_s)
        return "restored"

    return for_each(
        list(files),
        make,
        as_json,
        nothing=f"was restored: {api.place} has them all, and keeps them as they are",
    )


def _saved_before(folder: Path) -> str:
    """What to say when nothing was missing: the backup may be one of last week."""
    dates = [file.stat().st_mtime for file in folder.glob(f"*{SUFFIX}")]
    since = f" since {datetime.fromtimestamp(min(dates)):%Y-%m-%d %H:%M}" if dates else ""
    return f"had to be saved: {folder} has them all{since}. A new backup takes a new folder"


def _check_keys(folder: Path, cure: str) -> None:
    """Raises: HostRefused when two files have the same keys, as those of different times may."""
    twice = overlapping(groups_in(folder))
    if twice is not None:
        raise HostRefused(
            f"{folder} has files of different times: groups {twice[0]} and {twice[1]} have some of the same "
            f"keys, as groups were divided or united since. So {cure}"
        )


def _ranges(api: Api) -> dict[int, tuple[str, str | None]]:
    """The keys of each group of a cluster. Empty: the host is in none that has a table."""
    try:
        rows = api.get("cluster", "groups")["groups"]
    except HostRefused:
        return {}
    return {row["id"]: (row["start"], row["end"]) for row in rows}


def _divided(ids: list[int], api: Api) -> bool:
    """Whether groups have divided or united since these were all.

    The log of a group that was split off another does not begin at the beginning. A group that was taken in
    is gone.
    """
    rows = {row["id"]: row["first_index"] for row in api.groups()}
    split = any(group not in ids and first > MADE_FIRST_INDEX for group, first in rows.items())
    return split or not rows.keys() >= {*ids}


def _extend_index(folder: Path, ids: list[int], *, all_keys: bool) -> None:
    index = read_index(folder) or BackupIndex()
    # The backups of several hosts may run at once. Each lists at least its own groups.
    extended = BackupIndex(index.groups.union(ids), index.all_keys or all_keys)
    if extended != index:
        _write(io.BytesIO(extended.encode()), folder / INDEX, f".{os.urandom(4).hex()}.part")


def _write(source: BinaryIO, file: Path, suffix: str = ".part") -> None:
    """Write a private file, which is on disk before it has its name."""
    part = file.with_suffix(suffix)
    with open(part, "wb", opener=lambda path, flags: os.open(path, flags, 0o600)) as writing:
        shutil.copyfileobj(source, writing)
        writing.flush()
        system.sync_all(writing.fileno())
    part.rename(file)
    _sync(file.parent)


def _copy(source: Path, file: Path, place: str) -> None:
    """Raises: HostRefused."""
    try:
        with source.open("rb") as reading:
            _write(reading, file)
    except OSError as error:
        reason = f"cannot copy {source} to {file}: {error.strerror}"
        raise HostRefused(f"{reason}; run this on the machine of {place}, as its user") from None


def _sync(folder: Path) -> None:
    """Have the names in it on disk."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        system.sync_all(descriptor)
    finally:
        os.close(descriptor)
