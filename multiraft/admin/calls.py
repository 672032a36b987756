"""What each operation does: a call of the public API, its arguments checked and its answer plain.

An operation gets a `Call` and returns what its route's `answer` describes. It raises what the API
raises; who serves it makes statuses of that (failures.py), and sees to timeouts.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from typing import Any
from urllib.parse import unquote_to_bytes

import attrs

from multiraft.admin.health import host_health
from multiraft.admin.kinds import BadRequest
from multiraft.admin.status import (
    group_page,
    group_status,
    host_status,
    member_row,
    members_status,
    plain,
    with_keys,
)
from multiraft.engine.groups.group import Group
from multiraft.engine.host.host import Host
from multiraft.errors import ConfigError, GroupNotFound, SnapshotInvalid
from multiraft.label import read_label
from multiraft.runtime.threads import run_in_thread
from multiraft.types import GroupId, Member, Role


@attrs.frozen
class Call:
    """One request that was understood. `group_id` is 0 where the path names no group."""

    host: Host
    group_id: GroupId
    values: Mapping[str, Any]
    """The arguments: of the query, or of the body."""

    @property
    def group(self) -> Group:
        """Raises: GroupNotFound."""
        try:
            return self.host.group(self.group_id)
        except GroupNotFound as error:
            if hosts := self.host.hosts_of(self.group_id):
                error.args = (f"{error}: it is on the hosts that listen on {', '.join(hosts)}",)
            raise


# --- looking ---------------------------------------------------------------------------------------


async def get_status(call: Call) -> object:
    return await host_status(call.host, after=call.values["after"], limit=call.values["limit"])


async def get_health(call: Call) -> object:
    return await host_health(call.host)


async def get_busiest(call: Call) -> object:
    loads = await call.host.busiest(call.values["interval_ms"] / 1000, limit=call.values["limit"])
    return {"groups": with_keys(call.host, plain(loads))}


async def list_groups(call: Call) -> object:
    return await group_page(call.host, after=call.values["after"], limit=call.values["limit"])


async def get_group(call: Call) -> object:
    return group_status(call.host, call.group)


async def list_members(call: Call) -> object:
    return members_status(call.group)


# --- groups of this host -----------------------------------------------------------------------------


async def create_group(call: Call) -> object:
    values = call.values
    members = values["members"]
    listed = None if members is None else [new_member(each) for each in members]
    return group_status(call.host, await call.host.create_group(values["id"], listed, **_limits(values)))


async def create_groups(call: Call) -> object:
    wanted: dict[GroupId, list[Member]] = {}
    for place, each in enumerate(call.values["groups"]):
        if each["id"] in wanted:
            raise BadRequest(f"groups[{place}].id", f"group {each['id']} is listed twice")
        wanted[each["id"]] = [new_member(member) for member in each["members"]]
    return {"groups": sorted(await call.host.create_groups(wanted, key_ranges={}, **_limits(call.values)))}


async def join_group(call: Call) -> object:
    role = Role(call.values["role"])
    return group_status(call.host, await call.host.join_group(call.group_id, call.values["via"], role=role))


async def remove_group(call: Call) -> object:
    await call.host.remove_group(call.group_id)
    return {"removed": call.group_id}


async def restore_group(call: Call) -> object:
    values = call.values
    own, found = call.host.upper.label, None
    with suppress(ConfigError):  # a damaged label must not prevent a rescue
        found = await run_in_thread(read_label, os.path.dirname(values["snapshot"]))
    if found and (owner := own.other_layer(found, is_backup=True) or own.other_application(found)):
        raise SnapshotInvalid(f"{values['snapshot']} is in a backup of {owner}")
    group = await call.host.restore_group(call.group_id, snapshot=values["snapshot"], **_limits(values))
    return group_status(call.host, group)


async def force_new_group(call: Call) -> object:
    return group_status(call.host, await call.host.force_new_group(call.group_id))


async def split_group(call: Call) -> object:
    values = call.values
    at = None if values["at"] is None else key_of(values["at"], "at")
    # The machines of a cluster are promised the key as their request.
    request = _bytes_of(values["request"], "request") or at or b""
    return group_status(call.host, await call.group.split(request, values["id"], values["expected"], at=at))


def key_of(text: str, where: str) -> bytes:
    """A key that is given percent-encoded. Raises: BadRequest."""
    return unquote_to_bytes(_bytes_of(text, where))


def _bytes_of(text: str, where: str) -> bytes:
    """A command line may have had any bytes."""
    try:
        return text.encode(errors="surrogateescape")
    except UnicodeEncodeError:
        raise BadRequest(where, "is not valid Unicode") from None


async def merge_group(call: Call) -> object:
    await call.group.merge(call.values["right"], call.values["expected"])
    return group_status(call.host, call.group)


def _limits(values: Mapping[str, Any]) -> dict[str, int]:
    return {name: value for name, value in (values["limits"] or {}).items() if value is not None}


# --- members -------------------------------------------------------------------------------------------


def new_member(values: Mapping[str, Any]) -> Member:
    """The API takes 0 for an id that it is to pick."""
    return Member(values["id"] or 0, values["address"], Role(values["role"]))


async def add_member(call: Call) -> object:
    member = await call.group.add_member(new_member(call.values), expected=call.values["expected"])
    return _changed(call.group, [member])


async def remove_member(call: Call) -> object:
    await call.group.remove_member(call.values["member"], expected=call.values["expected"])
    return _changed(call.group)


async def update_member(call: Call) -> object:
    values = call.values
    await call.group.update_member(values["member"], address=values["address"], expected=values["expected"])
    return _changed(call.group)


async def promote_member(call: Call) -> object:
    await call.group.promote_member(call.values["member"], expected=call.values["expected"])
    return _changed(call.group)


async def demote_member(call: Call) -> object:
    await call.group.demote_member(call.values["member"], expected=call.values["expected"])
    return _changed(call.group)


async def change_members(call: Call) -> object:
    values = call.values
    added = await call.group.change_membership(
        add=[new_member(each) for each in values["add"]],
        remove=values["remove"],
        promote=values["promote"],
        demote=values["demote"],
        expected=values["expected"],
    )
    return _changed(call.group, added)


async def leave(call: Call) -> object:
    await call.group.leave()
    return _changed(call.group)


def _changed(group: Group, added: list[Member] | None = None) -> object:
    return {"added": [member_row(each) for each in added or []], **members_status(group)}


# --- leadership and snapshots ----------------------------------------------------------------------------


async def transfer_leadership(call: Call) -> object:
    await call.group.transfer_leadership(call.values["to"])
    return _led(call.host, call.group)


async def step_down(call: Call) -> object:
    await call.group.step_down()
    return _led(call.host, call.group)


async def take_snapshot(call: Call) -> object:
    if call.values["latest"]:
        await call.group.read_barrier()
    return attrs.asdict(await call.group.snapshot())


async def compact(call: Call) -> object:
    before = call.host.statistics().store.get("sst_bytes", 0)
    await call.host.compact_store()
    return {"bytes_before": before, "bytes_after": call.host.statistics().store.get("sst_bytes", 0)}


def _led(host: Host, group: Group) -> object:
    status = group_status(host, group)
    return {"leader": status["leader"], "term": status["term"]}
