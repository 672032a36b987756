"""What the nemesis asks of a host. It runs in that host's process, or on a client from `connect`."""

from inspect import isawaitable
from itertools import count
from math import inf

import trio

from multiraft import MultiraftError, OutcomeUnknown
from multiraft.engine.groups.later import Later
from multiraft.logs import get_logger
from multiraft.ranges import function
from tests.nemesis import lists
from tests.ranges.hosts import add

SLOW_S = 30


@function("toggle")
def toggle(item, name):
    """Add or remove a field. The item goes with its last field."""
    item.value = item.value or b"0"
    if item.fields.get(name) is None:
        item.fields.put(name, b"")
    elif item.fields.delete(name) and not len(item.fields):
        item.delete()
    return [name for name, _ in item.fields.scan() + item.fields.scan(reverse=True)]


FUNCTIONS = {each.name: each for each in (add, toggle, lists.append, lists.read)}


async def perform(target, name, arguments, options):
    """Call a method of a database, transaction, snapshot or cluster, and return all that it gives."""
    if name in ("call", "preview"):
        arguments = (toggle, *arguments)
    result = getattr(target, name)(*arguments, **options)
    if hasattr(result, "__aiter__"):
        return [each async for each in result]
    return await result if isawaitable(result) else result


class ClusterRequests:
    def __init__(self, cluster):
        self.cluster = cluster

    async def status(self):
        """The ranges as `(id, first key, hosts)`, and what keeps the cluster from being healthy."""
        groups = self.cluster.status().groups
        waits = [f"range {each.id}: {each.waits}" for each in groups if each.waits]
        waits += [f"range {each.id} is on {each.hosts}" for each in groups if len(each.hosts) != 3]
        return [(each.id, each.key_range.start, sorted(each.hosts)) for each in groups], waits

    async def number(self):
        return self.cluster.status().host

    async def lacking(self, lost):
        """The ranges that are still on the host with that number, or on fewer than three."""
        return [each.id for each in self.cluster.status().groups if lost in each.hosts or len(each.hosts) < 3]

    async def check(self, group):
        return await self.cluster.host.check_group(group, repair=False)

    async def configure(self, settings):
        await self.cluster.configure(**settings)

    async def reshape(self, action, *arguments):
        await getattr(self.cluster, action)(*arguments)


class Requests(ClusterRequests):
    def __init__(self, db):
        super().__init__(getattr(db, "cluster", None))
        self.db = db

    async def status(self):
        ranges, waits = await super().status()
        locks = self.db.statistics().locks
        return ranges, waits + [f"{locks} locks are held"] * bool(locks)

    async def lists(self, form, *arguments):
        return await form(self.db, *arguments)

    async def direct(self, name, arguments=(), options=()):
        return await perform(self.db, name, arguments, dict(options))

    async def in_transaction(self, name, arguments, options):
        options = dict(options)
        token = options.pop("idempotency_key", None)
        return await self.db.transact(perform, name, arguments, options, idempotency_key=token)

    async def in_snapshot(self, name, arguments, options, span):
        async with self.db.snapshot(*span) as view:
            return await perform(view, name, arguments, options)

    async def in_pipeline(self, name, arguments, options):
        """A put follows another one of its key, which it must not overtake. Not for a connected database."""
        pipeline, first = self.db.pipeline(), Later()
        if name == "put":
            pipeline.put(arguments[0], b"0", first)
            if pipeline.chain(arguments[0]):
                pipeline.pause()
        else:
            first.resolve(None)
        getattr(pipeline, name)(*arguments, last := Later(), **options)
        pipeline.resume()
        self.db.flush()
        try:
            await first
            await last
        except MultiraftError as error:
            raise (
                OutcomeUnknown(f"the other put may be applied: {error}") if name == "put" else error
            ) from None

    async def compact(self):
        await self.cluster.host.compact_store()

    async def list_keys(self, prefix):
        cursor, found = await self.db.list_keys(0, 100)
        while cursor:
            cursor, keys = await self.db.list_keys(cursor, 100)
            found += keys
        return sorted(key for key in found if key.startswith(prefix))

    async def add(self, amounts, token=None):
        return await self.db.batch([(add, *each) for each in amounts.items()], idempotency_key=token)

    async def close_account(self, source, target):
        async def body(tx):
            tx.call(add, target, int(await tx.get(source) or 0))
            tx.delete(source)

        await self.db.transact(body)

    async def audit(self, start, end):
        called, attempts = trio.current_time(), count(1)

        async def body(tx):
            attempt, seconds = next(attempts), trio.current_time() - called
            if seconds > SLOW_S:
                get_logger().warning("slow transaction", attempt=attempt, seconds=round(seconds))
            return await tx.scan(start, end)

        return dict(await self.db.transact(body))

    async def dump(self):
        return {key: value async for key, value in self.db.scan() if lasts(key)}

    async def changes(self, cursor, follow_s=inf):
        pages = []
        with trio.move_on_after(follow_s):
            async for page in self.db.changes(after=cursor, follow=follow_s < inf):
                pages.append(page)  # noqa: PERF401 - kept when cancelled
        return pages


def lasts(key):
    """The others may expire between two reads of the final state."""
    return not (key.startswith(lists.LOCK) or key.endswith(b"/brief"))
