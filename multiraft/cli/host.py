"""`multiraft host …`: one command for all groups of a host.

Each command looks at the groups as they are now, and changes some at a time. If it was interrupted, or could
not do all, give it again: it leaves alone what is done.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from typing import Any, Final, TypeVar

import click
from click.core import ParameterSource

from multiraft.cli.admin import Api, HostRefused, HostUnreachable, Starting, asks_host, timeout_option
from multiraft.cli.cluster_commands import POLL_S, TIMEOUT_S, cluster_of, drained, left, named
from multiraft.cli.exits import DONE, FAILED, CommandGroup
from multiraft.cli.output import how_far, print_json, print_table, progress
from multiraft.cli.status import host_table, verdict_line, whole_if_any, without_directory
from multiraft.config import normalize_address
from multiraft.counts import count
from multiraft.errors import MultiraftError

AT_ONCE: Final = 16
"""Groups that are changed at a time."""
HEARD_POLL_S: Final = 0.05
"""How often a host is asked whether it has heard of a change that was made through another one."""
STARTS_S: Final = 30.0
"""How long a new host may take to answer, and to join."""
FAILURES_SHOWN: Final = 10

Answer = TypeVar("Answer")
Group = dict[str, Any]
Work = Callable[[Group], str | None]
"""Changes one group, and returns what it did. None: there was nothing to do. Raises: MultiraftError."""


def _as_address(_: click.Context, argument: click.Parameter, text: str) -> str:
    return normalize_address(text, argument.make_metavar(_))


address_argument = click.argument("leaving", metavar="ADDRESS", callback=_as_address)


@click.group("host", cls=CommandGroup)
def command() -> None:
    """List hosts, or change one host's membership in all groups.

    ADDRESS is a listen address from `multiraft host list`. --host is the HTTP address of any host that has
    replicas of the groups.

    \b
      multiraft host list --host 10.0.0.1:8001
      multiraft host replace 10.0.0.3:7001 --with 10.0.0.4:8001 --host 10.0.0.1:8001
    """


@command.command("list", short_help="List hosts with their state, replicas and leaders.")
@asks_host
def list_hosts(api: Api, as_json: bool) -> None:
    """List hosts with their reachability, version, replica count and leader count.

    \b
      multiraft host list --host 10.0.0.1:8001
    """
    health, whole = api.get("health", "verdict", "hosts"), whole_if_any(api)
    if as_json:
        print_json({"hosts": health["hosts"], "cluster": whole})
        return
    print_table("", *host_table(whole or health, by_machine=False))
    print(verdict_line(whole or health))


@command.command("drain", short_help="Move leaders off a host, as before maintenance.")
@address_argument
@timeout_option
@asks_host
def drain(leaving: str, timeout_s: float, api: Api, as_json: bool) -> int:
    """Transfer leadership away from the host at ADDRESS, for example before maintenance.

    With manual placement the host keeps its replicas, and each group goes to the reachable voter that leads
    the fewest groups.

    With automatic placement the host stays drained until `multiraft cluster resume`. If other hosts can take
    its replicas and the cluster is not paused, the command also waits until the replicas have moved.
    Otherwise it returns once the leaders have moved.

    To empty a host before you remove it, use `multiraft cluster drain` instead. That command always waits
    for the replicas, even while no other host can take them.

    \b
      multiraft host drain 10.0.0.2:7001 --host 10.0.0.1:8001
    """
    if (found := cluster_of(api)) is None:
        if all(each["address"] != leaving for each in api.get("health", "hosts")["hosts"]):
            raise HostRefused(
                f"no group of {api.place} has a member at {leaving}: `multiraft host list` shows where"
            )
        return for_all(api, _handing_over(api, leaving, set(), timeout_s), as_json)
    row = named(found, leaving)
    others = [each for each in found["hosts"] if each is not row and each["state"] == "up"]
    takers = sum(each["silent_s"] is None for each in others)
    if takers >= found["settings"]["copies"] and not found["settings"]["paused"]:
        return drained(api, leaving, _patience_s(timeout_s), as_json)
    return _drain_leaders(api, row["number"], timeout_s, as_json)


def _drain_leaders(api: Api, number: int, timeout_s: float, as_json: bool) -> int:
    """For a host of a cluster whose replicas cannot move now. The exit status."""
    # First, or the planner would give the host its share of leaders back.
    found = api.post("cluster/drain", {"host": number}, timeout_s)
    row, here = named(found, number), {each["id"] for each in api.groups()}
    avoided = {each["address"] for each in found["hosts"] if each["state"] != "up"}
    work = _handing_over(api, row["address"], avoided, timeout_s)
    more = {"host": number, "left": row["left"]}
    status = for_all(api, work, as_json, more=more, nothing=f"no group on {api.place} needed a change")
    is_elsewhere = any(number in each["hosts"] and each["id"] not in here for each in found["groups"])
    until = time.monotonic() + timeout_s
    while status == DONE and is_elsewhere and (leading := _leading(api, number)):
        if time.monotonic() > until or (not _step_down(api, number) and found["settings"]["paused"]):
            raise HostRefused(
                f"host {number} still leads {count(leading, 'range')} that {api.place} has no replica of: "
                "run the command again with --host set to that host's own HTTP address"
            )
        time.sleep(POLL_S)
    if not as_json:
        leads = "leads no range and " * (status == DONE)
        print(f"host {number} {leads}keeps its replicas; to undo: `multiraft cluster resume {number}`")
    return status


def _step_down(api: Api, number: int) -> bool:
    """False: the host did not get the request, so only the planner can move the leaders."""
    try:
        api.post("cluster/step-down", {"host": number}, TIMEOUT_S)
    except HostRefused:
        return False
    return True


def _leading(api: Api, number: int) -> int:
    """As the host says itself. Of a slow one only the planner knows, some seconds later."""
    row = named(without_directory(whole), number) if (whole := api.whole()) else None
    if row is not None and row["silent_s"] is not None:
        return 0  # its ranges elect others
    if row is None or row["version"] is None:
        row = named(api.get("cluster", "hosts"), number)
    return int(row["leading"] or 0)


def _handing_over(api: Api, leaving: str, avoided: set[str], timeout_s: float) -> Work:
    """Transfers a group's leadership away from `leaving`; to `avoided` hosts only as a last resort."""
    shares = api.get("health", "hosts")["hosts"]
    leading = {each["address"]: each["leading"] for each in shares if each["silent_s"] is None}

    def is_led(group: Group) -> bool:
        return group["leader"] is not None and group["leader"]["address"] == leaving

    def hand_over(group: Group) -> str | None:
        if not is_led(group):
            return None
        heard = leading.keys() - {leaving}
        others = [m for m in group["members"] if m["role"] == "voter" and m["address"] in heard]
        if not others:
            raise HostRefused("no other voter is reachable")
        to = min(others, key=lambda member: (member["address"] in avoided, leading[member["address"]]))
        leading[to["address"]] += 1
        try:
            api.post(f"groups/{group['id']}/transfer", {"to": to["id"]}, timeout_s)
        except HostRefused:
            if is_led(now := api.group(group["id"])) or now["leader"] is None:  # else the planner was faster
                raise
        return "transferred"

    return hand_over


@command.command("leave", short_help="Remove a host from all groups, without a replacement.")
@address_argument
@timeout_option
@asks_host
def leave(leaving: str, timeout_s: float, api: Api, as_json: bool) -> int:
    """Remove the host at ADDRESS from all groups without a replacement.

    The host may be down. Groups that would lose their quorum are skipped. With automatic placement, its
    replicas first move to other hosts.

    \b
      multiraft host leave 10.0.0.2:7001 --host 10.0.0.1:8001
    """
    found = cluster_of(api)
    if found is not None:
        return left(api, found, leaving, _patience_s(timeout_s), as_json)
    silent = _silent(api)

    def remove(group: Group) -> str | None:
        member = _member_at(group, leaving)
        if member is None:
            return None
        _check_majority(group, member, silent)
        body = {"member": member["id"], "expected": group["version"]}
        api.post(f"groups/{group['id']}/members/remove", body, timeout_s)
        return "removed"

    return for_all(api, remove, as_json, nothing=_nobody_at(leaving))


@command.command("replace", short_help="Replace a running or dead host with a new one.")
@address_argument
@click.option("--with", "successor", required=True, metavar="HOST:PORT", help="HTTP address of the new host.")
@timeout_option
@asks_host
def replace(leaving: str, successor: str, timeout_s: float, api: Api, as_json: bool) -> int:
    """Replace the host at ADDRESS, which may be down, with a new host.

    In each group the new host catches up as a learner, then one membership change promotes it and removes the
    old member. If the new host reuses the address, the old member is removed first.

    With automatic placement, the old host's replicas are spread over all hosts and it is then removed.

    \b
      multiraft serve --join 10.0.0.1:7001 --listen 10.0.0.4:7001 --http 10.0.0.4:8001 --data-dir data
      multiraft host replace 10.0.0.2:7001 --with 10.0.0.4:8001 --host 10.0.0.1:8001
    """
    new = api.at(successor)
    joining = _in_time(lambda: new.get("status", "address", limit=0)["address"], HostUnreachable, Starting)
    found = cluster_of(api)
    if found is not None:
        _in_time(lambda: _check_joined(cluster_of(api) or found, joining), HostRefused)
        if joining == leaving:
            raise HostRefused(f"the host at {joining} is the old one, or has taken its place already")
        return left(api, found, leaving, _patience_s(timeout_s), as_json)
    silent = _silent(api)
    here = {row["id"] for row in new.groups()}

    def give(group: Group) -> str | None:
        group_id, old = group["id"], _member_at(group, leaving)
        fresh = _member_at(group, joining)
        if joining == leaving:
            if group_id in here:
                return None
            if old is not None:
                _check_majority(group, old, silent)
                body = {"member": old["id"], "expected": group["version"]}
                api.post(f"groups/{group_id}/members/remove", body, timeout_s)
            new.post(f"groups/{group_id}/join", {"via": _heard(group, leaving, silent)}, timeout_s)
            return "replaced"
        if old is None and (fresh is None or fresh["role"] == "voter"):
            return None
        if fresh is not None and fresh["role"] == "voter":
            raise HostRefused(
                f"{joining} already has a replica, so the group would lose one. Use `multiraft host leave "
                f"{leaving}` to remove the old host without a replacement"
            )
        if fresh is None:
            via = _heard(group, leaving, silent)
            new.post(f"groups/{group_id}/join", {"via": via, "role": "learner"}, timeout_s)
            # If the leader is elsewhere, the host that we ask hears of the change later.
            until = time.monotonic() + timeout_s
            while (fresh := _member_at(group := api.group(group_id), joining)) is None:
                if time.monotonic() > until:
                    raise HostRefused(f"{api.place} did not see the new host join within {timeout_s:g} s")
                time.sleep(HEARD_POLL_S)
        change: dict[str, Any] = {"expected": group["version"]}
        if old is None or old["role"] == "voter":
            change["promote"] = [fresh["id"]] if fresh["role"] != "voter" else []
        if old is not None:
            change["remove"] = [old["id"]]
        api.post(f"groups/{group_id}/members/change", change, timeout_s)
        return "replaced"

    if joining == leaving:
        return for_all(api, give, as_json)
    return for_all(api, give, as_json, nothing=_nobody_at(leaving))


def _in_time(ask: Callable[[], Answer], *early: type[MultiraftError]) -> Answer:
    """What `ask` returns, once it raises no `early`: a host that was just started needs some seconds."""
    until, said = time.monotonic() + STARTS_S, False
    while True:
        try:
            return ask()
        except early as error:
            if time.monotonic() > until:
                raise
            if not said:
                click.echo(f"{error} (waiting {STARTS_S:g} s for it)", err=True)
                said = True
            time.sleep(HEARD_POLL_S)


def _patience_s(timeout_s: float) -> float | None:
    """How long to wait while a cluster moves copies: until it is done, unless somebody said."""
    source = click.get_current_context().get_parameter_source("timeout_s")
    return None if source is ParameterSource.DEFAULT else timeout_s


def _check_joined(found: dict[str, Any], address: str) -> None:
    """Raises: HostRefused when a host is not in the cluster."""
    if all(each["address"] != address for each in found["hosts"]):
        other = found["hosts"][0]["address"]
        raise HostRefused(f"the host at {address} is not in the cluster: start it with `--join {other}`")


@command.command("update-address")
@click.argument("before", metavar="OLD", callback=_as_address)
@click.argument("after", metavar="NEW", callback=_as_address)
@timeout_option
@asks_host
def update_address(before: str, after: str, timeout_s: float, api: Api, as_json: bool) -> int:
    """Change a host's address from OLD to NEW in all groups.

    \b
      multiraft host update-address 10.0.0.2:7001 10.0.0.9:7001 --host 10.0.0.1:8001
    """
    if cluster_of(api) is not None:
        raise HostRefused(
            f"this cluster updates addresses automatically: restart the host at {before} with `--listen "
            f"{after}`"
        )

    def update(group: Group) -> str | None:
        member = _member_at(group, before)
        if member is None:
            return None
        body = {"member": member["id"], "address": after, "expected": group["version"]}
        api.post(f"groups/{group['id']}/members/update", body, timeout_s)
        return "updated"

    return for_all(api, update, as_json, nothing=_nobody_at(before))


# --- many groups ---------------------------------------------------------------------------------


def for_all(api: Api, work: Work, as_json: bool, **told: Any) -> int:
    """Do `work` for each group of the host that is asked; the exit status. `told`: as for `for_each`."""
    ids = [row["id"] for row in api.groups()]
    return for_each(ids, lambda group_id: work(api.group(group_id)), as_json, **told)


def _nobody_at(address: str) -> str:
    """It was done before, or the address is a wrong one: whoever reads it knows."""
    return f"no group has a member at {address}, so there is nothing to do"


def for_each(
    ids: Sequence[int],
    one: Callable[[int], str | None],
    as_json: bool,
    *,
    nothing: str = "no group needed a change",
    more: Mapping[str, object] | None = None,
    stages: Iterable[Sequence[int]] | None = None,
) -> int:
    """Call `one`, as `Work`, for each group, AT_ONCE at a time. Returns the exit status.

    Args:
        nothing: What to say when no group had to be changed.
        more: Further fields of the JSON result.
        stages: In place of `ids`. Each is read when the one before has ended.
    """
    done: list[tuple[int, str]] = []
    failed: list[tuple[int, str]] = []
    began, total = time.monotonic(), 0
    with progress(not as_json) as shown, ThreadPoolExecutor(AT_ONCE) as pool:
        try:
            for stage in [ids] if stages is None else stages:
                groups = {pool.submit(one, group_id): group_id for group_id in stage}
                before, total = total, total + len(stage)
                for finished, future in enumerate(as_completed(groups), before + 1):
                    try:
                        if (told := future.result()) is not None:
                            done.append((groups[future], told))
                    except MultiraftError as error:
                        failed.append((groups[future], str(error)))
                    shown.say(f"groups: {how_far(finished, max(total, len(ids)), began)}")
        finally:
            pool.shutdown(cancel_futures=True)
    if as_json:
        print_json(
            {
                **(more or {}),
                "groups": total,
                "changed": [group for group, _ in sorted(done)],
                "failed": [{"group": group, "reason": reason} for group, reason in sorted(failed)],
            }
        )
        return FAILED if failed else DONE
    if not total:
        print("there are no groups on this host")
    elif failed and not done:
        print(f"failed for {len(failed):,} of {count(total, 'group')}")
    else:
        print(f"{len(done)} of {count(total, 'group')} {done[0][1]}" if done else nothing)
    for group, reason in sorted(failed)[:FAILURES_SHOWN]:
        print(f"  group {group}: {reason}")
    if failed:
        print(f"{count(len(failed), 'group')} left: fix the cause and run the command again")
    return FAILED if failed else DONE


def _silent(api: Api) -> set[str]:
    return {each["address"] for each in api.get("health", "hosts")["hosts"] if each["silent_s"] is not None}


def _member_at(group: Group, address: str) -> dict[str, Any] | None:
    return next((member for member in group["members"] if member["address"] == address), None)


def _heard(group: Group, leaving: str, silent: set[str]) -> str:
    """The address of a host through which to join the group: as a rule its leader's."""
    leader = [group["leader"]["address"]] if group["leader"] else []
    for address in (*leader, *(member["address"] for member in group["members"])):
        if address != leaving and address not in silent:
            return str(address)
    raise HostRefused("no other member is reachable")


def _check_majority(group: Group, leaving: dict[str, Any], silent: set[str]) -> None:
    """Raises: HostRefused when the voters that stay would have no majority that is heard."""
    stay = [m["address"] for m in group["members"] if m["role"] == "voter" and m["id"] != leaving["id"]]
    heard = sum(address not in silent for address in stay)
    if leaving["role"] == "voter" and heard <= len(stay) // 2:
        raise HostRefused(
            f"only {heard} of {count(len(stay), 'voter')} would remain reachable, so the group would lose "
            "its quorum"
        )
