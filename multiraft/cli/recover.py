"""`multiraft recover …`: groups that have lost their members, or their majority, for good."""

from __future__ import annotations

from typing import Any, Final

import click

from multiraft.cli.admin import Api, HostRefused, asks_host, group_argument, timeout_option
from multiraft.cli.exits import DONE, CommandGroup
from multiraft.cli.host import for_all
from multiraft.cli.status import print_group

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
    shares = api.get("health", "hosts")["hosts"]
    for each in shares:
        if each["silent_s"] is not None and each["silent_s"] < LOST_S:
            raise HostRefused(
                f"{api.place} has been unable to reach {each['address']} for only {each['silent_s']:.0f} s: "
                f"run the command again after {LOST_S} s"
            )
    running = {each["address"] for each in shares if each["silent_s"] is None or each["refused"]}

    def force(group: dict[str, Any]) -> str | None:
        voters = [member["address"] in running for member in group["members"] if member["role"] == "voter"]
        if group["leader"] is not None or 2 * sum(voters) > len(voters):
            return None
        api.post(f"groups/{group['id']}/force-new", {}, timeout_s)
        return "recovered"

    return for_all(api, force, as_json, nothing="no group has lost its quorum")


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
