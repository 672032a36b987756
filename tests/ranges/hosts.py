"""Functions and real hosts for the database's tests."""

from contextlib import asynccontextmanager

import trio

from multiraft import HostConfig, MembershipRejected
from multiraft.cli.ports import free_ports
from multiraft.cluster import ClusterConfig
from multiraft.ranges import Abort, function, open_database


@function("add")
def add(item, amount):
    total = int(item.value or b"0") + amount
    item.value = b"%d" % total
    if total < 0:
        raise Abort({"missing": -total})
    return total


@function("push")
def push(item, *values):
    for value in values:
        item.fields.put(len(item.fields).to_bytes(4), value)
    return len(item.fields)


@function("listed", read_only=True)
def listed(item, limit=None, reverse=False):
    return [value for _, value in item.fields.scan(limit=limit, reverse=reverse)]


@function("lease")
def lease(item, value, ms):
    item.value, item.tag, item.expires_ms = value, 7, item.now_ms + ms


@function("misbehave")
def misbehave(item, how):
    item.value = b"changed"
    if how == "text":
        item.value = "text"
    elif how == "large":
        item.value = bytes(9 << 20)
        return None
    if how == "fields":
        push(item, *[b""] * 10_001)
    return object()


FUNCTIONS = [add, push, listed, lease, misbehave]


def config(folder, **fields):
    host = HostConfig(data_dir=str(folder), listen=f"127.0.0.1:{free_ports(1)[0]}", tick_interval_s=0.05)
    return ClusterConfig(host=host, machine=folder.name, **fields)


def one_host(folder, boundaries=(b"g", b"p")):
    return open_database(config(folder, boundaries=boundaries), FUNCTIONS)


@asynccontextmanager
async def two_hosts(folder, functions=FUNCTIONS):
    """The second host has no replica until a test moves one."""
    async with one_host(folder / "a") as a:
        await a.cluster.configure(copies=1, paused=True, ready_after_s=0)
        async with open_database(config(folder / "b", join=[a.cluster.host.address]), functions) as b:
            yield a, b


async def until(condition):
    with trio.fail_after(60):
        while not condition():  # noqa: ASYNC110 - any condition
            await trio.sleep(0.02)


async def reshape(change, key):
    """Split or merge, once the previous change has finished."""
    with trio.fail_after(60):
        while True:
            try:
                return await change(key)
            except MembershipRejected:
                await trio.sleep(0.05)


def pending(db):
    machines = (group.machine for group in db.cluster.host.groups.values())
    return [each.keys.pending for each in machines if hasattr(each, "keys") and each.keys.pending]
