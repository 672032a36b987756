"""`multiraft cluster …`: how a whole cluster is, and what it is told. Any host of it can be asked."""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from typing import Any, Final

import click

from multiraft.cli.admin import Api, HostRefused, NoCluster, Seconds, asks_host, group_argument
from multiraft.cli.exits import DONE, FAILED
from multiraft.cli.output import print_json, print_table, progress
from multiraft.cli.status import silence
from multiraft.config import normalize_address
from multiraft.counts import count

TIMEOUT_S = 30.0
POLL_S: Final = 0.5
STUCK_S: Final = 5.0
"""Nothing has left a host for so long: say why."""
GROUPS_SHOWN: Final = 20
"""Groups shown that wait for something, unless all are asked for."""

Found = dict[str, Any]


def _host(_: click.Context, __: click.Parameter, text: str) -> int | str:
    return int(text) if text.isascii() and text.isdecimal() else text


host_argument = click.argument("which", metavar="HOST", callback=_host)
wait_option = click.option(
    "--timeout",
    "timeout_s",
    type=Seconds(0),
    metavar="SECONDS",
    help="How long to wait; the cluster goes on all the same. 0: not at all.  [default: until it is done]",
)


@click.group("cluster", invoke_without_command=True)
@click.pass_context
def command(ctx: click.Context) -> int:
    """Look at a cluster that hosts have joined, and tell it what to do.

    HOST is a host's number or its address, as `multiraft cluster status` shows them; --host is the http
    address of any host.

    \b
      multiraft cluster status --host 10.0.0.1:8001
      multiraft cluster drain 3 --host 10.0.0.1:8001
    """
    if ctx.invoked_subcommand is not None:
        return DONE
    click.echo(ctx.get_help(), err=True)
    return 2


@command.command("status")
@click.option("--groups", "all_groups", is_flag=True, help="List all groups, not only those that wait.")
@asks_host
def status(all_groups: bool, api: Api, as_json: bool) -> None:
    """Show hosts, settings, what is wrong, and what each group waits for that is not as it should be.

    \b
      multiraft cluster status --host 10.0.0.1:8001
    """
    _print(api.get("cluster", "hosts", "groups"), as_json, all_groups=all_groups)


@command.command("init")
@asks_host
def init(api: Api, as_json: bool) -> None:
    """Have a host begin a cluster, where all hosts of a program are told to join others.

    Give it once, to one of them. So no host begins a second cluster because its disk is not mounted.

    Hosts of the store that began with --peers, or alone, get the directory of a cluster by it, and so its
    settings, status and planner. Else they get that when the first other host joins them.

    \b
      multiraft cluster init --host 10.0.0.1:8001
    """
    begun = api.post("cluster/init", {}, TIMEOUT_S)
    if as_json:
        print_json(begun)
    elif begun.get("begun"):
        print(f"the host at {begun['host']} is in a cluster now: `multiraft cluster status` shows it")
    else:
        print(f"the host at {begun['host']} begins a cluster, unless one of those that it is to join has one")


@command.command("move")
@group_argument
@click.option(
    "--to", required=True, metavar="HOST,...", help="The hosts that are to have it, by number or address."
)
@asks_host
def move(group_id: int, to: str, api: Api, as_json: bool) -> None:
    """Say which hosts are to have a group. Returns at once; `multiraft cluster status` shows how far it is.

    New copies are made first, and old ones go once the others can do without them. The cluster may move the
    group again when hosts come and go; while it is paused, it does not.

    \b
      multiraft cluster move 7 --to 2,3,4 --host 10.0.0.1:8001
    """
    hosts = [int(each) if each.isdecimal() else each for each in map(str.strip, to.split(",")) if each]
    _print(api.post("cluster/move", {"group": group_id, "to": hosts}, TIMEOUT_S), as_json)


@command.command("set")
@click.argument("changes", nargs=-1, required=True, metavar="NAME=VALUE...")
@asks_host
def configure(changes: tuple[str, ...], api: Api, as_json: bool) -> None:
    """Change settings of the whole cluster, as copies=5. `multiraft cluster status` shows all of them.

    \b
      multiraft cluster set copies=5 --host 10.0.0.1:8001
    """
    values = {}
    for change in changes:
        name, separator, text = change.partition("=")
        if not separator:
            raise click.UsageError(f"{change!r} is not NAME=VALUE")
        if name == "timeout_s":  # of the request, for the host
            raise click.UsageError(f"a cluster has no setting {name}")
        try:
            value = json.loads(text)
        except ValueError:
            value = None
        values[name] = text if value is None else value  # and the host says what is wrong with it
    _print(api.post("cluster/settings", values, TIMEOUT_S), as_json)


@command.command("pause")
@click.option("--off", is_flag=True, help="Go on.")
@asks_host
def pause(off: bool, api: Api, as_json: bool) -> None:
    """Move and repair nothing until `multiraft cluster pause --off`. What is on its way arrives.

    \b
      multiraft cluster pause --host 10.0.0.1:8001
    """
    _print(api.post("cluster/settings", {"paused": not off}, TIMEOUT_S), as_json)


@command.command("drain")
@host_argument
@wait_option
@asks_host
def drain(which: int | str, timeout_s: float | None, api: Api, as_json: bool) -> int:
    """Have others take over all that a host carries; then it can be switched off for good.

    It leads nothing after a moment. Ctrl-C ends only the waiting: `multiraft cluster resume` takes it back.

    \b
      multiraft cluster drain 3 --host 10.0.0.1:8001
    """
    return drained(api, which, timeout_s, as_json)


@command.command("resume")
@host_argument
@asks_host
def resume(which: int | str, api: Api, as_json: bool) -> None:
    """Have a host that is drained stay after all: it keeps what it has, and gets more.

    \b
      multiraft cluster resume 3 --host 10.0.0.1:8001
    """
    _print(api.post("cluster/resume", {"host": which}, TIMEOUT_S), as_json)


@command.command("remove")
@host_argument
@wait_option
@asks_host
def remove(which: int | str, timeout_s: float | None, api: Api, as_json: bool) -> int:
    """Forget a host that was drained, or that is dead for good.

    The copies that a dead one had are made anew at once, without the time that it has to come back.

    \b
      multiraft cluster remove 3 --host 10.0.0.1:8001
    """
    return removed(api, which, timeout_s, as_json)


# --- what `multiraft host` does as well -----------------------------------------------------------


def cluster_of(api: Api) -> Found | None:
    """The cluster that a host is in. None: its groups are placed by hand."""
    try:
        return api.get("cluster", "hosts")
    except NoCluster:
        return None


def drained(
    api: Api, which: int | str, timeout_s: float | None, as_json: bool, *, goes_on: bool = False
) -> int:
    """Drain a host; the exit status. `goes_on`: say nothing of success, as something else follows."""
    number = _named(api.get("cluster", "hosts"), which)["number"]
    found = api.post("cluster/drain", {"host": number}, TIMEOUT_S)

    def is_empty(found: Found) -> bool:
        row = _row(found, number)
        return row is None or row["state"] == "up" or not row["left"]

    found = _wait(lambda: api.get("cluster", "hosts", "groups"), found, is_empty, number, timeout_s, as_json)
    row = _row(found, number)
    left = 0 if row is None else row["left"]
    if goes_on and left == 0:
        return DONE
    if as_json:
        print_json({"host": number, "left": left})
    elif row is not None and row["state"] == "up":
        print(f"host {number} was told to stay")
    elif left == 0:
        print(f"host {number} has nothing left: stop it, and `multiraft cluster remove {number}`")
    else:
        print(f"host {number} still has {left} of its copies and votes; the cluster goes on")
        _print_waiting(found, number)
    return DONE if left == 0 else FAILED


def removed(api: Api, which: int | str, timeout_s: float | None, as_json: bool) -> int:
    """Remove a host; the exit status."""
    number = _named(api.get("cluster", "hosts"), which)["number"]

    def again() -> Found:
        return api.post("cluster/remove", {"host": number}, TIMEOUT_S)

    def is_gone(found: Found) -> bool:
        return _row(found, number) is None

    found = _wait(again, again(), is_gone, number, timeout_s, as_json)
    gone = is_gone(found)
    if as_json:
        print_json({"host": number, "removed": gone})
    elif gone:
        print(f"host {number} is forgotten")
    else:
        print(
            f"copies of host {number} are not all made anew yet; give the command again to have it forgotten"
        )
        _print_waiting(found, number)
    return DONE if gone else FAILED


def left(api: Api, found: Found, which: int | str, timeout_s: float | None, as_json: bool) -> int:
    """Have others take over what a host has, and forget it; the exit status."""
    row = _named(found, which)
    if row["number"] == found["host"]:  # now, and not after it was drained
        raise HostRefused(f"host {row['number']} cannot remove itself: ask another one")
    if row["silent_s"] is None:
        status = drained(api, row["number"], timeout_s, as_json, goes_on=True)
        if status != DONE:
            return status
    return removed(api, which, timeout_s, as_json)


def _wait(
    look: Callable[[], Found],
    found: Found,
    done: Callable[[Found], bool],
    number: int | str,
    timeout_s: float | None,
    as_json: bool,
) -> Found:
    """Ask again until `done`, or until time is up; return the last answer. What holds it up is said once."""
    until = None if timeout_s is None else time.monotonic() + timeout_s
    last, since, said = None, 0.0, set[str]()
    with progress(not as_json) as shown:
        while not done(found) and (until is None or time.monotonic() < until):
            row = _row(found, number)
            left = 0 if row is None else row["left"]
            shown.say(f"host {number}: {left} of its copies and votes left")
            if left != last:
                last, since = left, time.monotonic()
            waiting = _waiting(found, number)
            if waiting and (why := waiting[0]["waits"]) not in said and time.monotonic() - since >= STUCK_S:
                said.add(why)
                click.echo(f"host {number} still has {left} of its copies and votes: {why}", err=True)
            time.sleep(POLL_S)
            found = look()
    return found


def _named(found: Found, which: int | str) -> Found:
    """The host that the command line means. Not one that was at that address before: it is still in use.

    Raises: HostRefused; ConfigError: that is no address.
    """
    row = _row(found, which if isinstance(which, int) else normalize_address(which, "host"))
    if row is None:
        name = which if isinstance(which, int) else f"at {which}"
        raise HostRefused(f"there is no host {name}; `multiraft cluster status` lists all")
    return row


def _row(found: Found, which: int | str) -> Found | None:
    return next((each for each in found["hosts"] if which in (each["number"], each["address"])), None)


# --- showing it -----------------------------------------------------------------------------------


def _print(found: Found, as_json: bool, *, all_groups: bool = False) -> None:
    if as_json:
        print_json(found)
        return
    hosts = [
        (
            f"{each['number']}{'*' * (each['number'] == found['host'])}",
            each["address"],
            _state(each),
            each["copies"],
            each["leading"],
            None if each["load"] is None else f"{each['load']:,.0f}",
            each["zone"],
            each["not_ready"],
        )
        for each in found["hosts"]
    ]
    columns = ("number", "address", "state", "copies", "leading", "ops/s", "zone", "gets no more because")
    print_table("Hosts (* this one)", columns, hosts, reasons=True)
    print(
        "Settings: " + ", ".join(f"{name}={json.dumps(value)}" for name, value in found["settings"].items())
    )
    for warning in found["warnings"]:
        print(f"! {warning}")
    if found["waiting"]:
        is_not = "is not as it should be" if found["waiting"] == 1 else "are not as they should be"
        print(f"{found['waiting']:,} of {count(found['total'], 'group')} {is_not}")
    elif any(each["leading"] is not None for each in found["hosts"]):  # else nobody knows
        only = found["total"] == 1
        print(
            "the group is where it should be"
            if only
            else f"all {found['total']:,} groups are where they should be"
        )
    if all_groups:
        _print_groups(found["groups"])
    else:
        _print_waiting(found)


def _state(host: Found) -> str:
    silent_s = host["silent_s"]
    return str(host["state"]) if silent_s is None else f"{host['state']}, {silence(silent_s)}"


def _waiting(found: Found, number: int | str | None) -> list[Found]:
    """Groups that wait; `number`: those that have to do with that host."""
    return [
        each
        for each in found["groups"]
        if each["waits"] and (number is None or number in each["hosts"] + each["target"])
    ]


def _print_waiting(found: Found, number: int | str | None = None) -> None:
    waiting = _waiting(found, number)
    if waiting:
        _print_groups(waiting[:GROUPS_SHOWN])
    if len(waiting) > GROUPS_SHOWN:
        print(f"  and {len(waiting) - GROUPS_SHOWN:,} more: --groups lists all")


def _print_groups(groups: list[Found]) -> None:
    rows = [
        (each["id"], each["start"], _numbers(each["hosts"]), _numbers(each["target"]), each["waits"])
        for each in groups
    ]
    print_table("Groups", ("group", "from key", "on hosts", "target", "waits"), rows, reasons=True)


def _numbers(hosts: list[int]) -> str:
    return ",".join(map(str, hosts))
