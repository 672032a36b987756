"""`multiraft create`, `join`, `leave`, `remove`, `transfer`, `step-down` and `snapshot`."""

from __future__ import annotations

import time
from contextlib import suppress
from typing import Any

import click

from multiraft.cli.admin import (
    Api,
    HostRefused,
    MemberName,
    NoCluster,
    NotHere,
    asks_host,
    group_argument,
    timeout_option,
)
from multiraft.cli.cluster_commands import POLL_S, TIMEOUT_S
from multiraft.cli.output import print_json, print_result, progress
from multiraft.cli.status import print_group, print_members
from multiraft.counts import count


def _members(_: click.Context, __: click.Parameter, pairs: tuple[str, ...]) -> list[dict[str, Any]] | None:
    members = []
    for pair in pairs:
        id_, separator, address = pair.partition("=")
        if not (separator and id_.isascii() and id_.isdecimal()):
            raise click.BadParameter(f"{pair!r} is not ID=HOST:PORT")
        members.append({"id": int(id_), "address": address})
    return members or None


@click.command("create")
@group_argument
@click.option(
    "--member",
    "members",
    multiple=True,
    callback=_members,
    metavar="ID=HOST:PORT",
    help="An initial member. Repeat it, with the same list on every host.  [default: this host alone]",
)
@timeout_option
@asks_host
def create(
    group_id: int, members: list[dict[str, Any]] | None, timeout_s: float, api: Api, as_json: bool
) -> None:
    """Create a group on a host.

    \b
      multiraft create 7 --host 10.0.0.1:8001
    """
    print_group(api.post("groups", {"id": group_id, "members": members}, timeout_s), api.place, as_json)


@click.command("join")
@group_argument
@click.option("--via", required=True, metavar="HOST:PORT", help="Listen address of an existing member.")
@click.option(
    "--role",
    type=click.Choice(["voter", "learner", "staging"]),
    default="voter",
    show_default=True,
    help="Role of the new member.",
)
@timeout_option
@asks_host
def join(group_id: int, via: str, role: str, timeout_s: float, api: Api, as_json: bool) -> None:
    """Add a host to an existing group. Safe to repeat.

    \b
      multiraft join 7 --via 10.0.0.1:7001 --host 10.0.0.4:8001
    """
    joined = api.post(f"groups/{group_id}/join", {"via": via, "role": role}, timeout_s)
    print_group(joined, api.place, as_json)


@click.command("leave")
@group_argument
@timeout_option
@asks_host
def leave(group_id: int, timeout_s: float, api: Api, as_json: bool) -> None:
    """Remove a host's own member from a group. Its data stays until `multiraft remove`.

    \b
      multiraft leave 7 --host 10.0.0.1:8001
    """
    left = api.post(f"groups/{group_id}/leave", {}, timeout_s)
    if as_json:
        print_json(left)
    else:
        print_members(left)


@click.command("remove")
@group_argument
@click.option("--yes", is_flag=True, help="Confirm the deletion.")
@timeout_option
@asks_host
def remove(group_id: int, yes: bool, timeout_s: float, api: Api, as_json: bool) -> None:
    """Stop a group on a host and DELETE its local data.

    The other members are not notified, so run `multiraft leave` or `multiraft members remove` first.

    \b
      multiraft remove 7 --yes --host 10.0.0.1:8001
    """
    if not yes:
        raise click.UsageError(
            f"this deletes the data of group {group_id} on {api.place}, even if no other host has it. If the "
            "host is still a member, run `multiraft leave` first. Pass --yes to confirm"
        )
    done = api.post(f"groups/{group_id}/remove", {}, timeout_s)
    print_result(as_json, done, f"deleted group {group_id} from {api.place}")


@click.command("split")
@group_argument
@click.option("--at", metavar="KEY", help="First key of the new range, percent-encoded.")
@click.option("--request", default="", help="Split request for the state machine.  [default: KEY]")
@click.option("--id", "new", type=click.IntRange(1), help="The new group's id.  [default: a random one]")
@timeout_option
@asks_host
def split(
    group_id: int, at: str | None, request: str, new: int | None, timeout_s: float, api: Api, as_json: bool
) -> None:
    """Split a group in two while it keeps serving. The new group has the same members.

    In a cluster, contact any host. With --request or --id, contact one that has a replica.

    \b
      multiraft split 7 --at orders/m --host 10.0.0.1:8001
    """
    try:
        made = api.post(f"groups/{group_id}/split", {"at": at, "request": request, "id": new}, timeout_s)
    except NotHere as not_here:
        if at is None or request or new is not None:
            raise
        try:
            made = api.post("cluster/split", {"group": group_id, "at": at}, TIMEOUT_S)
        except NoCluster:
            raise not_here from None
    print_result(as_json, made, f"group {group_id} was split: group {made['id']} has the rest")


@click.command("merge")
@click.argument("group_id", metavar="LEFT", type=click.IntRange(1))
@click.argument("right", metavar="RIGHT", type=click.IntRange(1))
@timeout_option
@asks_host
def merge(group_id: int, right: int, timeout_s: float, api: Api, as_json: bool) -> None:
    """Merge group RIGHT into group LEFT while both keep serving.

    RIGHT must start where LEFT ends. A cluster first moves RIGHT to the hosts of LEFT; manually placed groups
    must already be on the same hosts.

    \b
      multiraft merge 7 9 --host 10.0.0.1:8001
    """
    found = None
    if not _are_together(api, group_id, right):
        with suppress(NoCluster):
            found = _merge_in_cluster(api, group_id, right, timeout_s, as_json)
    found = found or api.post(f"groups/{group_id}/merge", {"right": right}, timeout_s)
    print_result(as_json, found, f"merged group {right} into group {group_id}")


def _are_together(api: Api, *groups: int) -> bool:
    """Whether this host has the groups, and they have their members on the same hosts."""
    try:
        members = [api.group(each)["members"] for each in groups]
    except HostRefused:
        return False
    places = {frozenset(each["address"] for each in of if each["role"] != "removed") for of in members}
    return len(places) == 1


def _merge_in_cluster(api: Api, left: int, right: int, timeout_s: float, as_json: bool) -> dict[str, Any]:
    until = time.monotonic() + timeout_s
    with progress(not as_json) as shown:
        while (found := api.post("cluster/merge", {"left": left, "right": right}, TIMEOUT_S))["waits"]:
            if time.monotonic() >= until:
                raise HostRefused(
                    f"not merged yet: {found['waits']}. The move continues; run the command again"
                )
            shown.say(found["waits"])
            time.sleep(POLL_S)
    return found


@click.command("transfer")
@group_argument
@click.argument("member", metavar="MEMBER", type=MemberName())
@timeout_option
@asks_host
def transfer(group_id: int, member: str, timeout_s: float, api: Api, as_json: bool) -> None:
    """Transfer a group's leadership to MEMBER, a voter's id or listen address.

    \b
      multiraft transfer 7 10.0.0.2:7001 --host 10.0.0.1:8001
    """
    to = {"to": api.member(group_id, member)}
    _print_leader(group_id, api.post(f"groups/{group_id}/transfer", to, timeout_s), as_json)


@click.command("step-down")
@group_argument
@timeout_option
@asks_host
def step_down(group_id: int, timeout_s: float, api: Api, as_json: bool) -> None:
    """If this host leads the group, transfer leadership to the most up-to-date voter.

    \b
      multiraft step-down 7 --host 10.0.0.1:8001
    """
    _print_leader(group_id, api.post(f"groups/{group_id}/step-down", {}, timeout_s), as_json)


@click.command("snapshot")
@group_argument
@timeout_option
@asks_host
def snapshot(group_id: int, timeout_s: float, api: Api, as_json: bool) -> None:
    """Take a snapshot of a group on a host, without stopping the group.

    \b
      multiraft snapshot 7 --host 10.0.0.1:8001
    """
    taken = api.post(f"groups/{group_id}/snapshot", {}, timeout_s)
    text = (
        f"group {group_id} up to index {taken['index']}: {count(taken['bytes'], 'byte')} in {taken['path']}"
    )
    print_result(as_json, taken, text)


def _print_leader(group_id: int, found: dict[str, Any], as_json: bool) -> None:
    leader = found["leader"]
    if as_json:
        print_json(found)
    elif leader is None:
        print(f"group {group_id} has no leader that this host knows of (term {found['term']})")
    else:
        print(
            f"group {group_id} is led by member {leader['id']} at {leader['address']} (term {found['term']})"
        )
