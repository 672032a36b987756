"""`multiraft check`: compare the replicas of every group, and repair those that differ."""

from __future__ import annotations

import time
from collections import Counter
from typing import Any, Final
from urllib.parse import urlencode

import click

from multiraft.cli.admin import Api, HostRefused, NoCluster, asks_host, seconds_option
from multiraft.cli.exits import DONE, FAILED, INCOMPLETE
from multiraft.cli.output import print_json, progress_bar
from multiraft.config import normalize_address
from multiraft.counts import count
from multiraft.errors import ConfigError

POLL_S: Final = 0.5
POLL_S_MAX: Final = 10.0
LISTINGS: Final = 3
"""Ranges can split and merge during the check, so the list is read again."""

Result = dict[str, Any]


@click.command("check")
@click.argument("group_ids", metavar="[GROUP]...", type=click.IntRange(1), nargs=-1)
@click.option("--keep", metavar="HOST", help="Listen address of the host whose state is right.")
@click.option("--no-repair", is_flag=True, help="Report replicas that differ, but do not replace them.")
@seconds_option(default=600, help="How long to wait for one group's check, and for new replicas.")
@asks_host
def command(
    group_ids: tuple[int, ...], keep: str | None, no_repair: bool, timeout_s: float, api: Api, as_json: bool
) -> int:
    """Compare the replicas of all groups, or of the given ones, while they keep serving.

    A replica that differs from a majority of the voters is exported to a file and replaced. Without a
    majority, nothing is deleted until you choose a state with --keep.

    Exits with 0 if all replicas agree, 1 if any differed (even if repaired), and 3 if some were not checked.

    \b
      multiraft check --host 10.0.0.1:8001
      multiraft check 7 --keep 10.0.0.2:7001 --host 10.0.0.1:8001
    """
    if keep is not None and no_repair:
        raise click.UsageError("--keep repairs, so it cannot be combined with --no-repair")
    groups, is_cluster = _list_groups(api)
    for unknown in sorted(set(group_ids) - groups.keys()):
        raise HostRefused(f"{api.place} knows no group {unknown}")
    request = {"repair": not no_repair, "keep": None if keep is None else _known_host(keep, groups)}
    results: dict[int, Result] = {}
    try:
        with progress_bar(not as_json) as bar:
            task = bar.add_task("groups checked")
            for listing in range(LISTINGS):
                if listing and not group_ids:
                    before, groups = groups, _list_groups(api)[0]
                    results = _still_valid(results, before, groups)
                if not (new := [each for each in dict.fromkeys(group_ids or groups) if each not in results]):
                    break
                bar.update(task, total=len(results) + len(new))
                for group in new:
                    results[group] = _check(api, group, request, timeout_s)
                    bar.advance(task)
            if is_cluster and (removed := [each for each in results.values() if each["removed"]]):
                deadline = time.monotonic() + timeout_s
                for result in bar.track(removed, description="groups rebuilt"):
                    _verify_repair(api, result, deadline)
    finally:  # also after Ctrl-C, which would otherwise lose the paths of the exports
        for result in () if as_json else results.values():
            _print_result(result, is_cluster)
    return _summarize([*results.values()], as_json)


def _list_groups(api: Api) -> tuple[dict[int, Result], bool]:
    """The groups by id, and whether a cluster replaces removed replicas."""
    groups: dict[int, Result] = {}
    start: str | None = ""
    try:
        while start is not None:
            page = api.get(f"cluster/ranges?{urlencode({'start': start})}", "ranges", "next")
            groups |= {each["id"]: each for each in page["ranges"]}
            start = page["next"]
    except NoCluster:
        return {each["id"]: each for each in api.groups()}, False
    return groups, True


def _still_valid(
    results: dict[int, Result], before: dict[int, Result], now: dict[int, Result]
) -> dict[int, Result]:
    """Drop the results of groups that are gone or have other keys. A mismatch is always reported."""
    same = {id_ for id_ in before.keys() & now.keys() if before[id_].get("keys") == now[id_].get("keys")}
    return {id_: each for id_, each in results.items() if id_ in same or each["verdict"] == "mismatch"}


def _known_host(name: str, groups: dict[int, Result]) -> str:
    address = normalize_address(name, "--keep")
    hosts = sorted({host for each in groups.values() for host in each.get("replicas", ())})
    if hosts and address not in hosts:
        raise ConfigError("--keep", f"{address} has no replica; use a listen address: {', '.join(hosts)}")
    return address


def _check(api: Api, group: int, request: dict[str, Any], timeout_s: float) -> Result:
    result: Result = {"group": group, "verdict": "incomplete", "index": 0, "repaired": False}
    try:
        return result | api.post(f"groups/{group}/check", request, timeout_s)
    except HostRefused as error:
        return result | {"replicas": [], "keys": [], "parts": [], "removed": [], "reason": str(error)}


def _verify_repair(api: Api, result: Result, deadline: float) -> None:
    """Wait until as many replicas as were compared before agree with each other."""
    group, pause_s = result["group"], POLL_S
    while (left_s := deadline - time.monotonic()) > 0:
        again = _check(api, group, {"repair": False}, left_s)
        if again["verdict"] == "mismatch":
            result["reason"] = "the new replica differs too; check the machine's snapshot and restore methods"
            return
        if _compared(again) >= _compared(result):
            result["repaired"] = True
            return
        time.sleep(min(pause_s, left_s))
        pause_s = min(1.5 * pause_s, POLL_S_MAX)
    result["reason"] = "the new replicas are not ready yet; the cluster keeps working on them"


def _compared(result: Result) -> int:
    return sum(each["digest"] is not None for each in result["replicas"])


def _print_result(result: Result, is_cluster: bool) -> None:
    group = result["group"]
    if result["verdict"] == "incomplete":
        reasons = [f"{each['address']}: {each['reason']}" for each in result["replicas"] if each["reason"]]
        print(f"group {group}: not checked: {result['reason'] or '; '.join(reasons)}")
    if result["verdict"] != "mismatch":
        return
    print(f"group {group}: replicas differ at index {result['index']}")
    for each in result["replicas"]:
        state = each["digest"][:16] if each["digest"] else f"not checked: {each['reason']}"
        print(f"  {each['address']}  {state}" + (f"  exported to {each['export']}" if each["export"] else ""))
    for title, names in (("first differing keys", result["keys"]), ("differing parts", result["parts"])):
        if names:
            print(f"  {title}: {', '.join(names)}")
    hosts = ", ".join(result["removed"])
    if result["repaired"]:
        print(f"  repaired: replaced on {hosts}")
    elif hosts and not is_cluster:
        print(f"  removed on {hosts}: there, run `multiraft remove {group}` and `multiraft join {group}`")
    else:
        print(f"  not repaired: {result['reason'] or 'the new replicas are not ready yet'}")


def _summarize(results: list[Result], as_json: bool) -> int:
    verdicts = Counter(each["verdict"] for each in results)
    totals = {name: verdicts[name] for name in ("consistent", "mismatch", "incomplete")}
    repaired = sum(each["repaired"] for each in results)
    if as_json:
        print_json({**totals, "repaired": repaired, "groups": results})
    else:
        parts = [f"{totals['consistent']:,} consistent"]
        parts += [f"{totals['mismatch']:,} differed, {repaired:,} repaired"] if totals["mismatch"] else []
        parts += [f"{totals['incomplete']:,} not fully checked"] if totals["incomplete"] else []
        print(f"{count(len(results), 'group')}: {', '.join(parts)}")
    return FAILED if totals["mismatch"] else INCOMPLETE if totals["incomplete"] or not results else DONE
