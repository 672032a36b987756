"""The members that the proxies of embedded hosts have in common. A client does not load them."""

from __future__ import annotations

from collections.abc import Mapping, Set
from typing import Any

from multiraft.bridge.proxy import Attribute, Awaited, Iterated, Plain, Proxy
from multiraft.bridge.shortcuts import SHORTCUTS
from multiraft.cluster import Cluster
from multiraft.cluster.model.table import HostRow
from multiraft.config import HostConfig
from multiraft.engine.groups.group import Group
from multiraft.engine.host.host import Host
from multiraft.types import Member


def _propose(waiter: Any, group: Group, data: bytes) -> bool:
    if group.leader is None:  # only a task withdraws its proposal when it is cancelled
        return False
    group.start_proposal(data, waiter)
    return True


SHORTCUTS[Group.propose] = _propose


class GroupMembers(Proxy):
    id = Attribute[int](constant=True)
    member_id = Attribute[int](constant=True)
    leader = Attribute[Member | None]()
    members = Attribute[Mapping[int, Member]]()
    at_rest = Attribute[bool]()
    caught_up = Attribute[bool]()
    largest_proposal = Attribute[int]()
    propose = Awaited(Group.propose)
    propose_many = Awaited(Group.propose_many)
    query = Awaited(Group.query)
    read_barrier = Awaited(Group.read_barrier)
    wait_leader = Awaited(Group.wait_leader)
    transfer_leadership = Awaited(Group.transfer_leadership)
    step_down = Awaited(Group.step_down)
    snapshot = Awaited(Group.snapshot)
    add_member = Awaited(Group.add_member)
    remove_member = Awaited(Group.remove_member)
    update_member = Awaited(Group.update_member)
    promote_member = Awaited(Group.promote_member)
    demote_member = Awaited(Group.demote_member)
    change_membership = Awaited(Group.change_membership)
    leave = Awaited(Group.leave)
    merge = Awaited(Group.merge)
    set_key_range = Awaited(Group.set_key_range)
    stale_query = Plain(Group.stale_query)
    status = Plain(Group.status)
    entries = Iterated(Group.entries)
    leadership = Iterated(Group.leadership)


class HostMembers(Proxy):
    id = Attribute[int](constant=True)
    address = Attribute[str](constant=True)
    config = Attribute[HostConfig](constant=True)
    http_address = Attribute[str | None](constant=True)
    disk_full = Attribute[str | None]()
    is_closing = Attribute[bool]()
    removed_from = Attribute[Set[int]]()
    found_groups = Awaited(Host.found_groups)
    remove_group = Awaited(Host.remove_group)
    call = Awaited(Host.call)
    busiest = Awaited(Host.busiest)
    check_group = Awaited(Host.check_group)
    health = Awaited(Host.health)
    heard = Awaited(Host.heard)
    not_ready = Awaited(Host.not_ready)
    wait_links = Awaited(Host.wait_links)
    check_open = Plain(Host.check_open)
    is_silent = Plain(Host.is_silent)
    met = Plain(Host.met)
    now_ms = Plain(Host.now_ms)
    own_member = Plain(Host.own_member)
    taken_into = Plain(Host.taken_into)
    statistics = Plain(Host.statistics)
    timings = Plain(Host.timings)
    events = Iterated(Host.events, lazy=False)


class ClusterMembers(Proxy):
    hosts = Attribute[Mapping[int, HostRow]]()
    propose = Awaited(Cluster.propose)
    propose_many = Awaited(Cluster.propose_many)
    query = Awaited(Cluster.query)
    create_range = Awaited(Cluster.create_range)
    drop_range = Awaited(Cluster.drop_range)
    split = Awaited(Cluster.split)
    merge = Awaited(Cluster.merge)
    move = Awaited(Cluster.move)
    configure = Awaited(Cluster.configure)
    drain = Awaited(Cluster.drain)
    resume = Awaited(Cluster.resume)
    remove_host = Awaited(Cluster.remove_host)
    overview = Awaited(Cluster.overview)
    status = Plain(Cluster.status)
    hosts_of = Plain(Cluster.hosts_of)
    entries = Iterated(Cluster.entries)
    scan = Iterated(Cluster.scan)
    leader_of = Plain(Cluster.leader_of)
    _open_export = Awaited(Cluster._open_export)
    _read_export = Awaited(Cluster._read_export)
    _tenant_names = Awaited(Cluster._tenant_names)
