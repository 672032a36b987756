"""`multiraft wal repair`: make a damaged log open again, saying exactly what that costs."""

from __future__ import annotations

import os
import random

import attrs
import click

from multiraft.cli.admin import json_option
from multiraft.cli.output import print_json, print_table
from multiraft.counts import count
from multiraft.errors import ConfigError
from multiraft.storage.files import OsFiles
from multiraft.storage.repair import Repair
from multiraft.storage.salvage import DamagedGroup
from multiraft.storage.store import repair_store, wal_folder


@click.command("repair")
@click.argument("data_dir", metavar="DATA_DIR")
@click.option("--yes", is_flag=True, help="Perform the repair. The default is a dry run.")
@json_option
def repair(data_dir: str, yes: bool, as_json: bool) -> int:
    """Repair the log of a stopped host. Groups that may have lost data stay stopped.

    The log is first copied to wal/backup-<n>, which needs as much free space as the log. The exit status is 1
    if the log is damaged and was not repaired.

    \b
      multiraft wal repair /var/lib/multiraft
      multiraft wal repair /var/lib/multiraft --yes
    """
    folder = os.path.abspath(data_dir)
    if not os.path.isdir(wal_folder(folder)):
        raise ConfigError("DATA_DIR", f"{data_dir} is not a data directory: it has no log")
    done = repair_store(OsFiles(), folder, random.SystemRandom().randrange, dry_run=not yes)
    if as_json:
        print_json({"ok": not done.damages, "repaired": done.backup is not None} | attrs.asdict(done))
    else:
        _print(data_dir, done)
    return 1 if done.damages and done.backup is None else 0


def _print(data_dir: str, done: Repair) -> None:
    if not done.damages:
        print(f"{data_dir}: the log is intact, nothing was changed")
        return
    for damage in done.damages:
        print(f"{damage} ({count(damage.bytes, 'byte')} cannot be read)")
        for seen in damage.seen:
            print(f"  entries in it: group {seen.group}, {seen.first} to {seen.last}")
    columns = ("group", "commit", "entries kept", "readable entries dropped")
    print_table("damaged groups", columns, map(_row, done.damaged))
    print(f"{count(len(done.whole), 'group')} intact, {len(done.damaged)} that may have lost data")
    if done.backup is None:
        print("nothing was changed; run it again with --yes to repair the log")
    else:
        print(f"repaired; the original log is in {done.backup}")
        print("damaged groups stay stopped: remove each from this host, then rejoin under a new member id")


def _row(each: DamagedGroup) -> tuple[object, ...]:
    kept = "none" if each.kept is None else _range(each.kept)
    return each.group, each.commit, kept, ", ".join(map(_range, each.dropped)) or "none"


def _range(indexes: tuple[int, int]) -> str:
    return f"{indexes[0]} to {indexes[1]}"
