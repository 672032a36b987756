"""Runs commands on items in memory, without a database."""

from types import SimpleNamespace

from multiraft.kv.redis.commands import COMMANDS
from multiraft.kv.redis.words import Wrong
from multiraft.ranges import Item, Refused
from multiraft.values import copied


class InMemory:
    def __init__(self):
        self.items = {}
        self.now_ms = 1_800_000_000_000

    async def __call__(self, *words):
        name, *rest = (word if isinstance(word, bytes) else str(word).encode() for word in words)
        try:
            plan = COMMANDS[name].plan(rest, self.now_ms)
        except Wrong as wrong:
            return Refused(str(wrong))
        return await plan.run(self)

    def call(self, function, key, *args):
        item = self.items.setdefault(key, Item(key))
        writes = item._writes
        result = function(item, *copied(args))
        if function.read_only or isinstance(result, Refused):
            assert item._writes == writes
        if 0 < item.expires_ms <= self.now_ms:
            item.delete()
        return copied(result)

    def _copy(self, item):
        return SimpleNamespace(preview=lambda function, _, *args: self.call(function, item.key, *args))

    async def preview(self, *call):
        return self.call(*call)

    async def preview_many(self, calls):
        return [self.call(*call) for call in calls]
