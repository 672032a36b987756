"""The program that each host runs. It serves the nemesis's requests with the public API of the database."""

import json
import sys
from functools import partial
from itertools import count
from math import inf

import attrs
import trio

from multiraft import HostConfig, MultiraftError, OutcomeUnknown
from multiraft.admin.serve import open_door, serving
from multiraft.admin.web import HttpApp
from multiraft.cluster import ClusterConfig
from multiraft.logs import get_logger, log_to_stderr
from multiraft.ranges import function, open_database, serve_clients
from tests.nemesis.wire import Wire
from tests.ranges.hosts import add

SLOW_S = 30


@function("append")
def append(item, value):
    before = item.value or b""
    item.value = before + b" " + value
    return before


@function("read", read_only=True)
def read(item):
    return item.value


class Requests:
    def __init__(self, db):
        self.db = db

    async def get(self, keys, _writes, _value, stale=False):
        return {key: await self.db.get(key, stale=stale) for key in keys}

    async def batch(self, keys, writes, value):
        calls = [(append, key, value) if key in writes else (read, key) for key in keys]
        return dict(zip(keys, await self.db.batch(calls), strict=True))

    async def transact(self, keys, writes, value, scan):
        async def body(tx):
            seen = {}
            for key in keys:
                seen[key] = dict(await tx.scan(key, key + b"!")).get(key) if scan else await tx.get(key)
            for key in writes:
                tx.put(key, (seen[key] or b"") + b" " + value)
            return seen

        return await self.db.transact(body)

    async def add(self, amounts, token=None):
        return await self.db.batch([(add, *each) for each in amounts.items()], idempotency_key=token)

    async def close_account(self, source, target):
        async def body(tx):
            tx.call(add, target, int(await tx.get(source) or 0))
            tx.delete(source)

        await self.db.transact(body)

    async def snapshot(self, start, end):
        called, attempts = trio.current_time(), count(1)

        async def body(tx):
            attempt, seconds = next(attempts), trio.current_time() - called
            if seconds > SLOW_S:
                get_logger().warning("slow transaction", attempt=attempt, seconds=round(seconds))
            return await tx.scan(start, end)

        return dict(await self.db.transact(body))

    async def dump(self):
        return {key: value async for key, value in self.db.scan()}

    async def retain_changes(self, seconds):
        await self.db.retain_changes(b"", None, seconds)

    async def changes(self, cursor, follow_s=inf):
        pages = []
        with trio.move_on_after(follow_s):
            async for page in self.db.changes(after=cursor, follow=follow_s < inf):
                pages.append(page)  # noqa: PERF401 - kept when cancelled
        return pages

    async def backup(self, folder, base, pause_s):
        await self.db.backup(folder, base=base, pause_s=pause_s)

    async def status(self):
        """The ranges as `(id, first key, hosts)`, and what keeps the cluster from being healthy."""
        groups = self.db.cluster.status().groups
        waits = [f"range {each.id}: {each.waits}" for each in groups if each.waits]
        waits += [f"range {each.id} is on {each.hosts}" for each in groups if len(each.hosts) != 3]
        if locks := self.db.statistics().locks:
            waits.append(f"{locks} locks are held")
        return [(each.id, each.key_range.start, sorted(each.hosts)) for each in groups], waits

    async def check(self, group):
        return await self.db.cluster.host.check_group(group, repair=False)

    async def configure(self, settings):
        await self.db.cluster.configure(**settings)

    async def reshape(self, action, *arguments):
        await getattr(self.db.cluster, action)(*arguments)


def dial_through(proxies):
    """Give each pair of hosts its own proxy, so that single links can fail."""
    dial = trio.open_tcp_stream
    trio.open_tcp_stream = lambda host, port, **options: dial(host, proxies[str(port)], **options)


async def serve(config, http):
    wire = Wire(trio.socket.socket(fileno=sys.stdin.fileno()))

    async def answer(number, name, arguments):
        try:
            await wire.send(number, "DONE", await getattr(Requests(db), name)(*arguments))
        except MultiraftError as error:
            await wire.send(number, "UNKNOWN" if isinstance(error, OutcomeUnknown) else "FAILED", repr(error))

    functions = {each.name: each for each in (add, append, read)}
    async with (
        open_database(config, functions.values()) as db,
        open_door(attrs.evolve(config.host, http=http)) as door,
    ):
        app = HttpApp("nemesis", body_bytes_max=1 << 20, body_timeout_s=30)
        serve_clients(app, db, functions, refusal=lambda: None, not_ready=db.node.not_ready)
        async with serving(db.cluster.host, app, door), trio.open_nursery() as nursery:
            await wire.send(None, "DONE", None)
            await wire.receive_all(partial(nursery.start_soon, answer))
            nursery.cancel_scope.cancel()


if __name__ == "__main__":
    host_fields, cluster_fields, proxy_ports, http_address = json.loads(sys.argv[1])
    log_to_stderr()
    dial_through(proxy_ports)
    trio.run(serve, ClusterConfig(host=HostConfig(**host_fields), **cluster_fields), http_address)
