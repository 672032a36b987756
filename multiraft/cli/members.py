"""`multiraft members …`: who belongs to a group."""

from __future__ import annotations

from typing import Any

import click

from multiraft.cli.admin import Api, MemberName, asks_host, group_argument, timeout_option
from multiraft.cli.exits import CommandGroup
from multiraft.cli.output import print_json
from multiraft.cli.status import print_members

ROLES = click.Choice(["voter", "learner", "staging"])
member_argument = click.argument("member", metavar="MEMBER", type=MemberName())
address_argument = click.argument("address_of", metavar="ADDRESS")
expected_option = click.option(
    "--expected",
    type=click.IntRange(0),
    metavar="VERSION",
    help="Apply the change only if the membership is still at this version.",
)


@click.group("members", cls=CommandGroup)
def command() -> None:
    """Show and change a group's members, through any host that has a replica.

    MEMBER is a member id or a listen address.
    """


@command.command("list")
@group_argument
@asks_host
def list_members(group_id: int, api: Api, as_json: bool) -> None:
    """List a group's members. The leader also reports their replication progress.

    \b
      multiraft members list 7 --host 10.0.0.1:8001
    """
    if as_json:
        print_json(api.get(f"groups/{group_id}/members", "members", "version"))
    else:
        print_members(api.group(group_id))


@command.command("add")
@group_argument
@address_argument
@click.option("--id", "member", type=click.IntRange(1), help="The new member's id.  [default: a random one]")
@click.option("--role", type=ROLES, default="voter", show_default=True, help="Role of the new member.")
@expected_option
@timeout_option
@asks_host
def add(
    group_id: int,
    address_of: str,
    member: int | None,
    role: str,
    expected: int | None,
    timeout_s: float,
    api: Api,
    as_json: bool,
) -> None:
    """Add a member at the listen address ADDRESS.

    Usually `multiraft join` is the better choice: it adds the member and creates its replica.

    \b
      multiraft members add 7 10.0.0.4:7001 --role learner --host 10.0.0.1:8001
    """
    body = {"id": member, "address": address_of, "role": role, "expected": expected}
    _change(api, group_id, "add", body, timeout_s, as_json)


def _add_command(name: str, example: str, summary: str) -> None:
    """Add a command whose only argument is one member. `example` is such a member."""
    usage = f"multiraft members {name} 7 {example} --host 10.0.0.1:8001"

    @command.command(name, help=f"\n{summary}\n\n\b\n  {usage}")
    @group_argument
    @member_argument
    @expected_option
    @timeout_option
    @asks_host
    def run(
        group_id: int, member: str, expected: int | None, timeout_s: float, api: Api, as_json: bool
    ) -> None:
        body = {"member": api.member(group_id, member), "expected": expected}
        _change(api, group_id, name, body, timeout_s, as_json)


_add_command("remove", "10.0.0.2:7001", "Remove a member, which may be down. Its id is never reused.")
_add_command("promote", "10.0.0.4:7001", "Promote a learner to voter.")
_add_command("demote", "10.0.0.2:7001", "Demote a voter to learner.")


@command.command("update")
@group_argument
@member_argument
@address_argument
@expected_option
@timeout_option
@asks_host
def update(
    group_id: int,
    member: str,
    address_of: str,
    expected: int | None,
    timeout_s: float,
    api: Api,
    as_json: bool,
) -> None:
    """Change a member's address.

    \b
      multiraft members update 7 2 10.0.0.9:7001 --host 10.0.0.1:8001
    """
    body = {"member": api.member(group_id, member), "address": address_of, "expected": expected}
    _change(api, group_id, "update", body, timeout_s, as_json)


@command.command("change")
@group_argument
@click.option("--add", "voters", multiple=True, metavar="ADDRESS", help="Add a voter at ADDRESS.")
@click.option("--add-learner", "learners", multiple=True, metavar="ADDRESS", help="Add a learner at ADDRESS.")
@click.option("--remove", multiple=True, type=MemberName(), metavar="MEMBER", help="Remove MEMBER.")
@click.option(
    "--promote", multiple=True, type=MemberName(), metavar="MEMBER", help="Promote MEMBER to voter."
)
@click.option(
    "--demote", multiple=True, type=MemberName(), metavar="MEMBER", help="Demote MEMBER to learner."
)
@expected_option
@timeout_option
@asks_host
def change(
    group_id: int,
    voters: tuple[str, ...],
    learners: tuple[str, ...],
    remove: tuple[str, ...],
    promote: tuple[str, ...],
    demote: tuple[str, ...],
    expected: int | None,
    timeout_s: float,
    api: Api,
    as_json: bool,
) -> None:
    """Apply several membership changes atomically. Each option can be repeated.

    \b
      multiraft members change 7 --promote 10.0.0.4:7001 --remove 10.0.0.2:7001 --host 10.0.0.1:8001
    """
    added = [(each, "voter") for each in voters] + [(each, "learner") for each in learners]
    body = {
        "add": [{"address": address, "role": role} for address, role in added],
        "remove": [api.member(group_id, each) for each in remove],
        "promote": [api.member(group_id, each) for each in promote],
        "demote": [api.member(group_id, each) for each in demote],
        "expected": expected,
    }
    if not any((added, remove, promote, demote)):
        raise click.UsageError(
            "nothing to change: give --add, --add-learner, --remove, --promote or --demote"
        )
    _change(api, group_id, "change", body, timeout_s, as_json)


def _change(
    api: Api, group_id: int, what: str, body: dict[str, Any], timeout_s: float, as_json: bool
) -> None:
    changed = api.post(f"groups/{group_id}/members/{what}", body, timeout_s)
    if as_json:
        print_json(changed)
        return
    for member in changed["added"]:
        print(f"added member {member['id']} at {member['address']} as {member['role']}")
    print_members(changed)
