"""`multiraft recover …`: groups that have lost their members, or their majority, for good."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import groupby
from typing import Any, Final

import click

from multiraft.cli.admin import Api, HostRefused, NoCluster, asks_host, group_argument, timeout_option
from multiraft.cli.exits import DONE, CommandGroup
from multiraft.cli.host import for_each
from multiraft.cli.status import key_range, print_group
from multiraft.types import DIRECTORY

LOST_S: Final = 10
"""For how long a host has to be silent before its copies count as lost. A host that has just started has not
heard the others yet, and their groups go on."""


@click.group("recover", cls=CommandGroup)
def command() -> None:
    """Recover a group that has permanently lost its quorum or all of its members.

    Both commands can lose acknowledged writes. Read docs/recovery.md first.
    """


@command.command("force-new")
@click.argument("group_id", metavar="[GROUP]", type=click.IntRange(1), required=False)
@click.option(
    "--all", "every", is_flag=True, help="Recover every group on the host that has lost its quorum."
)
@click.option("--yes", is_flag=True, help="Confirm the possible data loss.")
@timeout_option
@asks_host
def force_new(group_id: int | None, every: bool, yes: bool, timeout_s: float, api: Api, as_json: bool) -> int:
    """Restart a group with ONE host as its only member.

    Writes that this host lacks are lost. Never do this while a majority of the old members may be running:
    they would continue as a separate group.

    If several hosts survive, compare `multiraft group` on each and choose the log with the highest last term,
    then the highest last index. Add other hosts afterwards.

    This also recovers groups that `multiraft wal repair` has stopped and that no other host runs. It prints
    which of their writes may be missing.

    \b
      multiraft recover force-new 7 --yes --host 10.0.0.1:8001
      multiraft recover force-new --all --yes --host 10.0.0.1:8001
    """
    if every == (group_id is not None):
        raise click.UsageError("name a GROUP or pass --all")
    if not yes:
        what = "each group without a majority" if every else f"group {group_id}"
        raise click.UsageError(
            f"{what} will continue alone on {api.place}, and writes missing there will be lost: pass --yes "
            "to confirm"
        )
    if not every:
        print_group(api.post(f"groups/{group_id}/force-new", {}, timeout_s), api.place, as_json)
        return DONE
    own = api.get("status", "address", limit=0)["address"]
    leaderless, (_, heard) = [row["id"] for row in api.groups() if row["leader"] is None], _reached(api)
    if stuck := {each for each in leaderless if _is_stuck(_group(api, each), heard, own)}:
        time.sleep(LOST_S)  # an ordinary election ends meanwhile
    running, heard = _reached(api)  # after the wait: no group may be forced whose hosts have returned
    missing: dict[int, str] = {}

    def force(group_id: int) -> str | None:
        group = _group(api, group_id)
        if group is not None and not _has_lost_quorum(group, running, own):
            if group_id in stuck and _is_stuck(group, heard, own):
                raise HostRefused(
                    "it has no leader, although most of its hosts answer. Only if their replicas are "
                    "damaged or gone, force it by its id"
                )
            return None
        try:
            forced = api.post(f"groups/{group_id}/force-new", {}, timeout_s)
        except HostRefused:
            if _group(api, group_id) is None:
                return None  # it was merged into one that was forced before, or dropped
            raise
        if group is None or group.get("damaged"):
            missing[group_id] = "; ".join(forced["warnings"])
            if not as_json:
                keys = key_range(group_id, forced["keys"], chars=None)
                click.echo(f"group {group_id} {keys}".rstrip() + f": {missing[group_id]}")
        return "recovered"

    rows = api.groups()
    ids, stages = [row["id"] for row in rows], _stages(api, rows, is_alone=running <= {own})
    nothing = "no group has lost its quorum"
    return for_each(ids, force, as_json, nothing=nothing, more={"missing": missing}, stages=stages)


def _reached(api: Api) -> tuple[set[str], set[str]]:
    """The hosts that run, and those of them that this one hears."""
    shares = api.get("health", "hosts")["hosts"]
    for each in shares:
        if each["silent_s"] is not None and each["silent_s"] < LOST_S:
            raise HostRefused(
                f"{api.place} has been unable to reach {each['address']} for only {each['silent_s']:.0f} s: "
                f"run the command again after {LOST_S} s"
            )
    heard = {each["address"] for each in shares if each["silent_s"] is None}
    return heard | {each["address"] for each in shares if each["refused"]}, heard


def _group(api: Api, group_id: int) -> dict[str, Any] | None:
    """None: it is not on the host."""
    try:
        return api.group(group_id)
    except HostRefused:
        if any(row["id"] == group_id for row in api.groups()):
            raise
        return None


def _has_lost_quorum(group: dict[str, Any], running: set[str], own: str) -> bool:
    able = running - {*group.get("damaged_at", ()), *([own] if group.get("damaged") else [])}
    voters = [member["address"] in able for member in group["members"] if member["role"] == "voter"]
    return group["leader"] is None and 2 * sum(voters) <= len(voters)


def _is_stuck(group: dict[str, Any] | None, heard: set[str], own: str) -> bool:
    """This host does not know of every replica that a running host has lost."""
    if group is None or group["leader"] is not None or group["failed"]:
        return False
    return not _has_lost_quorum(group, heard, own)


def force_order(groups: Sequence[dict[str, Any]]) -> list[list[int]]:
    """Stages of groups that may be forced at once.

    A group is absent while it is being forced, and the left group of a merge stops unless it finds the right
    one running. So a frozen group comes after all others, whose logs then decide about it; or before them, if
    it is damaged. A damaged directory group is first, as its table has keys that other logs may have lost.
    """

    def stage(group: dict[str, Any]) -> int:
        if group["id"] == DIRECTORY:
            return 0 if group.get("damaged") else 4
        return (1 if group.get("damaged") else 3) if group.get("frozen") else 2

    return [[each["id"] for each in same] for _, same in groupby(sorted(groups, key=stage), stage)]


def _stages(api: Api, rows: list[dict[str, Any]], *, is_alone: bool) -> Iterator[list[int]]:
    yield from force_order(rows)
    if is_alone:  # ranges of which a damaged log has lost everything
        with suppress(NoCluster):
            found, here = api.get("cluster", "groups", "hosts"), {row["id"] for row in api.groups()}
            yield [row["id"] for row in found["groups"] if row["id"] not in here and len(found["hosts"]) == 1]


@command.command("restore")
@group_argument
@click.option("--snapshot", required=True, metavar="PATH", help="Path of the snapshot file on the host.")
@timeout_option
@asks_host
def restore(group_id: int, snapshot: str, timeout_s: float, api: Api, as_json: bool) -> None:
    """Create a single-member group from a snapshot file. Other hosts can then join it.

    \b
      multiraft recover restore 7 --snapshot /backup/7.snap --host 10.0.0.1:8001
    """
    body = {"snapshot": snapshot}
    print_group(api.post(f"groups/{group_id}/restore", body, timeout_s), api.place, as_json)
