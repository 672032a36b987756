"""`multiraft wal`: what a data folder's log holds, and whether it is whole. Only `repair` changes it."""

from __future__ import annotations

import os
import random
from collections import Counter
from typing import Any

import attrs
import click

from multiraft.cli.admin import json_option
from multiraft.cli.exits import CommandGroup
from multiraft.cli.output import print_facts, print_json, print_table
from multiraft.counts import count
from multiraft.errors import ConfigError
from multiraft.storage.files import OsFiles
from multiraft.storage.inspect import SEGMENT_ITEM, TORN_ITEM, Item, Problem, inspect_log
from multiraft.storage.repair import Repair
from multiraft.storage.salvage import DamagedGroup
from multiraft.storage.store import repair_store, wal_folder

MEASURED = (SEGMENT_ITEM, TORN_ITEM)
"""Items that are no records."""

folder_argument = click.argument("data_dir", metavar="DATA_DIR")


@click.group("wal", cls=CommandGroup)
def command() -> None:
    """Inspect, verify or repair the write-ahead log of a stopped host."""


@command.command("inspect")
@folder_argument
@click.option("--records", is_flag=True, help="List every record.")
@json_option
def inspect(data_dir: str, records: bool, as_json: bool) -> int:
    """Show the contents of the log. The exit status is 1 if it is damaged.

    \b
      multiraft wal inspect /var/lib/multiraft
    """
    found = list(inspect_log(OsFiles(), _checked(data_dir)))
    items = [each for each in found if isinstance(each, Item)]
    problems = [each for each in found if isinstance(each, Problem)]
    summary = _summary(items, problems)
    if as_json:
        listed = {"records": [attrs.asdict(item) for item in items]} if records else {}
        print_json(summary | listed)
        return 1 if problems else 0
    if records:
        columns = ("segment", "offset", "bytes", "kind", "group", "first", "last", "term")
        print_table("records", columns, map(_record_row, items))
    print_table(
        "segments",
        ("segment", "bytes", "records"),
        [(each["segment"], each["bytes"], each["records"]) for each in summary["segments"]],
    )
    print_facts(
        data_dir,
        {"groups": summary["groups"], "entries written": summary["entries"]}
        | {f"{kind} records": number for kind, number in sorted(summary["records_by_kind"].items())}
        | {"torn tail": count(summary["torn_tail_bytes"], "byte"), "problems": len(problems)},
    )
    _print_problems(problems)
    return 1 if problems else 0


@command.command("verify")
@folder_argument
@json_option
def verify(data_dir: str, as_json: bool) -> int:
    """Check that the log is intact. The exit status is 1 if it is damaged.

    A torn tail does not count as damage, because it was never acknowledged.

    \b
      multiraft wal verify /var/lib/multiraft
    """
    found = list(inspect_log(OsFiles(), _checked(data_dir)))
    problems = [each for each in found if isinstance(each, Problem)]
    if as_json:
        print_json({"ok": not problems, "problems": [attrs.asdict(each) for each in problems]})
    else:
        _print_problems(problems)
        records = sum(isinstance(each, Item) and each.kind not in MEASURED for each in found)
        print(
            f"{data_dir}: "
            + (count(len(problems), "problem") if problems else f"{count(records, 'record')}, all intact")
        )
    return 1 if problems else 0


@command.command("repair")
@folder_argument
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
    done = repair_store(OsFiles(), _checked(data_dir), random.SystemRandom().randrange, dry_run=not yes)
    if as_json:
        print_json({"ok": not done.damages, "repaired": done.backup is not None} | attrs.asdict(done))
    else:
        _print_repair(data_dir, done)
    return 1 if done.damages and done.backup is None else 0


def _checked(data_dir: str) -> str:
    """Its absolute path. Raises: ConfigError when there is no log."""
    folder = os.path.abspath(data_dir)
    if not os.path.isdir(wal_folder(folder)):
        raise ConfigError("DATA_DIR", f"{data_dir} is not a data directory: it has no log")
    return folder


def _summary(items: list[Item], problems: list[Problem]) -> dict[str, Any]:
    kinds = Counter(item.kind for item in items if item.kind not in MEASURED)
    records = Counter(item.segment for item in items if item.kind not in MEASURED)
    return {
        "segments": [
            {"segment": item.segment, "bytes": item.bytes, "records": records[item.segment]}
            for item in items
            if item.kind == SEGMENT_ITEM
        ],
        "groups": len({item.group for item in items if item.group is not None}),
        "entries": sum(item.last - item.first + 1 for item in items if item.last),
        "records_by_kind": dict(kinds),
        "torn_tail_bytes": sum(item.bytes for item in items if item.kind == TORN_ITEM),
        "problems": [attrs.asdict(each) for each in problems],
    }


def _record_row(item: Item) -> tuple[object, ...]:
    entries = (item.first, item.last, item.term) if item.last else ("", "", "")
    group = "" if item.group is None else item.group
    return item.segment, item.offset, item.bytes, item.kind, group, *entries


def _print_problems(problems: list[Problem]) -> None:
    for each in problems:
        print(f"{each.segment}: byte {each.offset}: {each.reason}")


def _print_repair(data_dir: str, done: Repair) -> None:
    if not done.damages:
        print(f"{data_dir}: the log is intact, nothing was changed")
        return
    for damage in done.damages:
        print(f"{damage} ({count(damage.bytes, 'byte')} cannot be read)")
        for seen in damage.seen:
            print(f"  entries in it: group {seen.group}, {seen.first} to {seen.last}")
    columns = ("group", "commit", "entries kept", "unreadable among them")
    print_table("damaged groups", columns, map(_damaged_row, done.damaged))
    print(f"{count(len(done.whole), 'group')} intact, {len(done.damaged)} that may have lost data")
    if done.backup is None:
        print("nothing was changed; run it again with --yes to repair the log")
    else:
        print(f"repaired; the original log is in {done.backup}")
        if done.saved is not None:
            print(f"snapshots that it held of damaged groups are in {done.saved}")
        if done.damaged:
            print("start the host; the damaged groups stay stopped until they are rebuilt from other hosts")
            print("if no other host has them, run `multiraft recover force-new --all --yes`")


def _damaged_row(each: DamagedGroup) -> tuple[object, ...]:
    kept = "none" if each.kept is None else _range(each.kept)
    return each.group, each.commit, kept, ", ".join(map(_range, each.dropped)) or "none"


def _range(indexes: tuple[int, int]) -> str:
    return f"{indexes[0]} to {indexes[1]}"
