"""`multiraft cluster …`: how a whole cluster is, and what it is told. Any host of it can be asked."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Callable
from typing import Any, Final

import click

from multiraft.cli.admin import Api, HostRefused, NoCluster, Seconds, asks_host, group_argument
from multiraft.cli.exits import DONE, FAILED, CommandGroup
from multiraft.cli.output import print_json, print_table, progress
from multiraft.cli.status import host_state, key_range, machine_name, trouble_lines, verdict_line, version_of
from multiraft.config import normalize_address
from multiraft.counts import count
from multiraft.units import with_sizes

TIMEOUT_S = 30.0
POLL_S: Final = 0.5
STUCK_S: Final = 5.0
"""Nothing has left a host for so long: say why."""
GROUPS_SHOWN: Final = 20
"""Groups shown that wait for something, unless all are asked for."""

Found = dict[str, Any]


def _host(_: click.Context, __: click.Parameter, text: str | None) -> int | str | None:
    return int(text) if text and text.isascii() and text.isdecimal() else text


host_argument = click.argument("which", metavar="[HOST]", required=False, callback=_host)
machine_option = click.option("--machine", metavar="NAME", help="All hosts of machine NAME, instead of HOST.")
wait_option = click.option(
    "--timeout",
    "timeout_s",
    type=Seconds(0),
    metavar="SECONDS",
    help="How long to wait; 0 returns immediately. The operation continues either way.  [default: until "
    "done]",
)


@click.group("cluster", cls=CommandGroup)
def command() -> None:
    """Inspect and manage a cluster with automatic replica placement.

    HOST is a host number or listen address from `multiraft cluster status`. --host is the HTTP address of any
    host.

    \b
      multiraft cluster status --host 10.0.0.1:8001
      multiraft cluster drain 3 --host 10.0.0.1:8001
    """


@command.command("status", short_help="Show hosts, settings, warnings and pending moves.")
@click.option(
    "--groups", "all_groups", is_flag=True, help="List all ranges, not only those with pending work."
)
@asks_host
def status(all_groups: bool, api: Api, as_json: bool) -> None:
    """Show hosts, settings, warnings, and ranges with pending moves or repairs.

    \b
      multiraft cluster status --host 10.0.0.1:8001
    """
    try:
        _print(api.get("cluster", "hosts", "groups"), as_json, all_groups=all_groups)
    except NoCluster:
        if not (ranges := api.get("cluster/ranges", "ranges", brief=1)["ranges"]):
            raise
        _print_peers(
            api.whole() or api.get("health", "verdict", "hosts"), ranges, as_json, all_groups=all_groups
        )


def _print_peers(health: Found, ranges: list[Found], as_json: bool, *, all_groups: bool) -> None:
    """A cluster without a directory group, in which every host has every range."""
    groups = [{"id": each["id"], **each["keys"], "replicas": each["replicas"]} for each in ranges]
    if as_json:
        known = {name: health[name] for name in ("verdict", "warnings", "hosts")}
        print_json(known | {"settings": None, "total": len(groups), "groups": groups})
        return
    hosts = [
        (
            each.get("number"),
            each["address"],
            host_state(each),
            each["copies"],
            each["leading"],
            _machine(each),
            version_of(each),
        )
        for each in health["hosts"]
    ]
    print_table("Hosts", ("number", "address", "state", "replicas", "leading", "machine", "version"), hosts)
    print(verdict_line(health), *trouble_lines(health), sep="\n")
    print("Replicas stay on these hosts. Any other `multiraft cluster` command enables automatic placement.")
    if all_groups:
        rows = [(each["id"], key_range(each["id"], each), ", ".join(each["replicas"])) for each in groups]
        print_table("Groups", ("group", "keys", "on hosts"), rows)


@command.command("init")
@asks_host
def init(api: Api, as_json: bool) -> None:
    """Bootstrap a new cluster.

    Run this once, against one host, when all hosts are configured to join each other. The explicit step
    prevents a host with an unmounted disk from creating a second cluster.

    On a store started alone or with --peers, this creates the directory group, which enables cluster settings
    and rebalancing. The first host that joins, or a command that changes the cluster, has the same effect.

    \b
      multiraft cluster init --host 10.0.0.1:8001
    """
    begun = api.post("cluster/init", {}, TIMEOUT_S)
    if as_json:
        print_json(begun)
    elif begun.get("begun"):
        print(f"the host at {begun['host']} is in a cluster now: `multiraft cluster status` shows it")
    else:
        print(
            f"the host at {begun['host']} will bootstrap a cluster, unless a host in its join list already "
            "has one"
        )


@command.command("move")
@group_argument
@click.option("--to", required=True, metavar="HOST,...", help="Target hosts, by number or address.")
@asks_host
def move(group_id: int, to: str, api: Api, as_json: bool) -> None:
    """Move a group's replicas to the given hosts.

    Returns immediately; follow the progress with `multiraft cluster status`. New replicas are added before
    old ones are removed. Unless the cluster is paused, rebalancing may move the group again.

    \b
      multiraft cluster move 7 --to 2,3,4 --host 10.0.0.1:8001
    """
    hosts = [int(each) if each.isdecimal() else each for each in map(str.strip, to.split(",")) if each]
    _print(api.post("cluster/move", {"group": group_id, "to": hosts}, TIMEOUT_S), as_json)


@command.command("set")
@click.argument("changes", nargs=-1, required=True, metavar="NAME=VALUE...")
@asks_host
def configure(changes: tuple[str, ...], api: Api, as_json: bool) -> None:
    """Change cluster settings. `multiraft cluster status` lists them.

    \b
      multiraft cluster set copies=5 --host 10.0.0.1:8001
      multiraft cluster set split_bytes=256MiB --host 10.0.0.1:8001
      multiraft cluster set leader_zones=eu-1a,eu-1b --host 10.0.0.1:8001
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
        if name == "leader_zones" and not isinstance(value, list):  # also a list whose quotes a shell removed
            value = [zone for each in text.strip("[] ").split(",") if (zone := each.strip("\"' "))]
        values[name] = text if value is None else value  # and the host says what is wrong with it
    _print(api.post("cluster/settings", with_sizes(values), TIMEOUT_S), as_json)


@command.command("pause")
@click.option("--off", is_flag=True, help="Resume repair and rebalancing.")
@asks_host
def pause(off: bool, api: Api, as_json: bool) -> None:
    """Pause repair, rebalancing, splits and merges. Moves in progress finish.

    \b
      multiraft cluster pause --host 10.0.0.1:8001
    """
    _print(api.post("cluster/settings", {"paused": not off}, TIMEOUT_S), as_json)


@command.command("drain", short_help="Move all replicas off a host, so that it can be removed.")
@host_argument
@machine_option
@wait_option
@asks_host
def drain(
    which: int | str | None, machine: str | None, timeout_s: float | None, api: Api, as_json: bool
) -> int:
    """Move all leaders and replicas off a host, so that it can be removed.

    The command waits until the host has no replicas, even while no other host can take them. Ctrl-C only
    stops waiting. Use `multiraft cluster resume` to cancel the drain.

    Before maintenance, use `multiraft host drain` instead. That command moves only the leaders if the
    replicas cannot move, and also works with manual placement.

    \b
      multiraft cluster drain 3 --host 10.0.0.1:8001
      multiraft cluster drain --machine db3 --host 10.0.0.1:8001
    """
    if which is not None and machine is None:
        return drained(api, which, timeout_s, as_json)
    numbers = [each["number"] for each in _machine_hosts(api, which, machine)]
    for number in numbers:  # all at once, or replicas would move within the machine
        found = api.post("cluster/drain", {"host": number}, TIMEOUT_S)

    def is_cancelled(found: Found) -> bool:
        return any(each["state"] == "up" for each in _rows(found, numbers))

    def is_over(found: Found) -> bool:
        return is_cancelled(found) or not _replicas_left(found, numbers)

    found = _wait(lambda: api.get("cluster", "hosts", "groups"), found, is_over, numbers, timeout_s, as_json)
    left = None if is_cancelled(found) else _replicas_left(found, numbers)
    if as_json:
        print_json({"machine": machine, "hosts": numbers, "left": left})
    elif left is None:
        print(f"the drain of machine {machine} was cancelled")
    elif left:
        print(f"machine {machine} still has {count(left, 'replica')}; the drain continues")
        _print_waiting(found, numbers)
    else:
        print(
            f"machine {machine} is drained: stop it, then run `multiraft cluster remove --machine {machine}`"
        )
    return DONE if left == 0 else FAILED


@command.command("resume")
@host_argument
@machine_option
@asks_host
def resume(which: int | str | None, machine: str | None, api: Api, as_json: bool) -> None:
    """Cancel a drain, so that the host receives replicas again.

    \b
      multiraft cluster resume 3 --host 10.0.0.1:8001
    """
    is_one = which is not None and machine is None
    for host in [which] if is_one else [each["number"] for each in _machine_hosts(api, which, machine)]:
        found = api.post("cluster/resume", {"host": host}, TIMEOUT_S)
    _print(found, as_json)


@command.command("remove")
@host_argument
@machine_option
@wait_option
@asks_host
def remove(
    which: int | str | None, machine: str | None, timeout_s: float | None, api: Api, as_json: bool
) -> int:
    """Remove a drained or permanently lost host from the cluster.

    A lost host's replicas are rebuilt immediately, without waiting for gone_after_s.

    \b
      multiraft cluster remove 3 --host 10.0.0.1:8001
      multiraft cluster remove --machine db3 --host 10.0.0.1:8001
    """
    if which is not None and machine is None:
        return removed(api, _number(api, which, "remove"), timeout_s, as_json)
    # Hosts that may be refused, as running with replicas, come first: then nothing has changed yet.
    rows = sorted(
        _machine_hosts(api, which, machine),
        key=lambda each: (each["silent_s"] is not None, each.get("left") == 0),
    )
    numbers = [each["number"] for each in rows]

    def again() -> Found:
        found = cluster_of(api) or api.post("cluster/remove", {"host": numbers[0]}, TIMEOUT_S)
        if found["host"] in numbers:
            raise HostRefused(f"machine {machine} cannot remove itself: ask a host on another machine")
        for each in _rows(found, numbers):
            found = _remove_step(api, each["number"])
        return found

    found = _wait(again, again(), lambda found: not _rows(found, numbers), numbers, timeout_s, as_json)
    gone = not _rows(found, numbers)
    if as_json:
        print_json({"machine": machine, "hosts": sorted(numbers), "removed": gone})
    elif gone:
        print(f"machine {machine} was removed, with {count(len(numbers), 'host')}")
    else:
        print(f"the replicas of machine {machine} are still being rebuilt; run the command again to finish")
        _print_waiting(found, numbers)
    return DONE if gone else FAILED


def _machine_hosts(api: Api, which: int | str | None, machine: str | None) -> list[Found]:
    """Raises: HostRefused; UsageError unless only `machine` is given."""
    if which is not None or not machine:
        raise click.UsageError("give either HOST or --machine NAME")
    # Without a directory group, the hosts that run name their machines.
    hosts = (cluster_of(api) or api.whole() or api.get("cluster", "hosts"))["hosts"]
    if rows := [each for each in hosts if machine in (each["machine"], _machine(each))]:
        return rows
    known = ", ".join(sorted({*map(_machine, hosts)} - {""}))
    raise HostRefused(f"there is no machine {machine!r}; the cluster has {known}")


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
    number = _number(api, which, "drain")
    found = api.post("cluster/drain", {"host": number}, TIMEOUT_S)

    def is_empty(found: Found) -> bool:
        row = _row(found, number)
        return row is None or row["state"] == "up" or not row["left"]

    found = _wait(
        lambda: api.get("cluster", "hosts", "groups"), found, is_empty, [number], timeout_s, as_json
    )
    row = _row(found, number)
    left = 0 if row is None else row["left"]
    if goes_on and left == 0:
        return DONE
    if as_json:
        print_json({"host": number, "left": left})
    elif row is not None and row["state"] == "up":
        print(f"the drain of host {number} was cancelled")
    elif left == 0:
        print(f"host {number} is drained: stop it, then run `multiraft cluster remove {number}`")
    else:
        print(f"host {number} still has {count(left, 'replica')}; the drain continues")
        _print_waiting(found, [number])
    return DONE if left == 0 else FAILED


def removed(api: Api, number: int, timeout_s: float | None, as_json: bool) -> int:
    """Remove a host; the exit status."""

    def again() -> Found:
        return _remove_step(api, number)

    def is_gone(found: Found) -> bool:
        return _row(found, number) is None

    found = _wait(again, again(), is_gone, [number], timeout_s, as_json)
    gone = is_gone(found)
    if as_json:
        print_json({"host": number, "removed": gone})
    elif gone:
        print(f"host {number} was removed")
    else:
        print(
            f"the replicas of host {number} are still being rebuilt; run the command again to finish "
            "removing it"
        )
        _print_waiting(found, [number])
    return DONE if gone else FAILED


def _remove_step(api: Api, number: int) -> Found:
    """Advance the removal of a host that was listed. Another command may have completed it."""
    try:
        return api.post("cluster/remove", {"host": number}, TIMEOUT_S)
    except HostRefused:
        found = cluster_of(api)
        if found is None or _row(found, number) is not None:
            raise
        return found


def left(api: Api, found: Found, which: int | str, timeout_s: float | None, as_json: bool) -> int:
    """Have others take over what a host has, and forget it; the exit status."""
    row = named(found, which)
    if row["number"] == found["host"]:  # now, and not after it was drained
        raise HostRefused(f"host {row['number']} cannot remove itself: ask another one")
    if row["silent_s"] is None:
        status = drained(api, row["number"], timeout_s, as_json, goes_on=True)
        if status != DONE:
            return status
    return removed(api, row["number"], timeout_s, as_json)


def _wait(
    look: Callable[[], Found],
    found: Found,
    done: Callable[[Found], bool],
    numbers: list[int],
    timeout_s: float | None,
    as_json: bool,
) -> Found:
    """Ask again until `done`, or until time is up; return the last answer. What holds it up is said once."""
    until = None if timeout_s is None else time.monotonic() + timeout_s
    last, since, said = None, 0.0, set[str]()
    name = f"host {numbers[0]}" if len(numbers) == 1 else "the machine"
    with progress(not as_json) as shown:
        while not done(found) and (until is None or time.monotonic() < until):
            left = _replicas_left(found, numbers)
            shown.say(f"{name}: {count(left, 'replica')} left")
            if left != last:
                last, since = left, time.monotonic()
            reasons = [each for each in found.get("warnings", ()) if each.startswith("the directory group")]
            reasons += [each["waits"] for each in _waiting(found, numbers)]
            why = next(iter(reasons), "")
            kind = re.sub(r"\d+ s\b", "", why)  # a countdown is no news
            if why and kind not in said and time.monotonic() - since >= STUCK_S:
                said.add(kind)
                click.echo(f"{name} still has {count(left, 'replica')}: {why}", err=True)
            time.sleep(POLL_S)
            found = look()
    return found


def _number(api: Api, which: int | str, change: str) -> int:
    """Without a directory group, the first request for the `change` creates it, and so the numbers."""
    found = cluster_of(api) or api.post(f"cluster/{change}", {"host": which}, TIMEOUT_S)
    return int(named(found, which)["number"])


def named(found: Found, which: int | str) -> Found:
    """The host that the command line means. Not one that was at that address before: it is still in use.

    Raises: HostRefused; ConfigError: that is no address.
    """
    row = _row(found, which if isinstance(which, int) else normalize_address(which, "host"))
    if row is None:
        name = which if isinstance(which, int) else f"at {which}"
        raise HostRefused(f"there is no host {name}; `multiraft cluster status` lists all")
    return row


def _rows(found: Found, numbers: list[int]) -> list[Found]:
    return [row for number in numbers if (row := _row(found, number)) is not None]


def _replicas_left(found: Found, numbers: list[int]) -> int:
    return sum(each["left"] or 0 for each in _rows(found, numbers))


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
            host_state(each),
            each["copies"],
            each["leading"],
            None if each["load"] is None else f"{each['load']:,.0f}",
            each["zone"],
            _machine(each),
            version_of(each),
            each["not_ready"],
        )
        for each in found["hosts"]
    ]
    columns = (
        "number",
        "address",
        "state",
        "replicas",
        "leading",
        "ops/s",
        "zone",
        "machine",
        "version",
        "not a target because",
    )
    print_table("Hosts (* this one)", columns, hosts, reasons=True)
    print(
        "Settings: " + ", ".join(f"{name}={json.dumps(value)}" for name, value in found["settings"].items())
    )
    for warning in found["warnings"]:
        print(f"! {warning}")
    if found["waiting"]:
        is_not = "needs a move or repair" if found["waiting"] == 1 else "need a move or repair"
        print(f"{found['waiting']:,} of {count(found['total'], 'group')} {is_not}")
    elif silent := [
        each["number"] for each in found["hosts"] if each["silent_s"] is not None and each["copies"]
    ]:
        print(f"the replicas on host{'s' * (len(silent) > 1)} {_numbers(silent)} are unreachable")
    elif any(each["leading"] is not None for each in found["hosts"]):  # else nobody knows
        only = found["total"] == 1
        print("the group is in place" if only else f"all {found['total']:,} groups are in place")
    if all_groups:
        _print_groups(found["groups"])
    else:
        _print_waiting(found)


def _machine(host: Found) -> str:
    return machine_name(host.get("machine", ""))


def _waiting(found: Found, numbers: list[int] | None) -> list[Found]:
    """Groups that wait; `numbers`: those that have to do with these hosts."""
    return [
        each
        for each in found["groups"]
        if each["waits"] and (numbers is None or {*numbers} & {*each["hosts"], *each["target"]})
    ]


def _print_waiting(found: Found, numbers: list[int] | None = None) -> None:
    waiting = _waiting(found, numbers)
    if waiting:
        _print_groups(waiting[:GROUPS_SHOWN])
    if len(waiting) > GROUPS_SHOWN:
        print(f"  and {len(waiting) - GROUPS_SHOWN:,} more: --groups lists all")


def _print_groups(groups: list[Found]) -> None:
    rows = [
        (
            each["id"],
            key_range(each["id"], each),
            _numbers(each["hosts"]),
            _numbers(each["target"]),
            each["waits"],
        )
        for each in groups
    ]
    print_table("Groups", ("group", "keys", "on hosts", "target", "waits"), rows, reasons=True)


def _numbers(hosts: list[int]) -> str:
    return ",".join(map(str, hosts))
