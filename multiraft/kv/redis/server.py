"""What the sessions of one port share."""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

import trio

from multiraft.admin.memory import MemoryBudget
from multiraft.admin.tokens import NO_TOKENS, Tokens
from multiraft.kv.redis.about import About
from multiraft.kv.redis.blocking import BlockedClients
from multiraft.kv.redis.limits import Buffered
from multiraft.kv.redis.pubsub import Broker
from multiraft.kv.redis.sandbox import Sandboxes
from multiraft.kv.redis.scripts import ScriptCache
from multiraft.kv.redis.sentinel import Sentinel
from multiraft.ranges import Database

if TYPE_CHECKING:
    from multiraft.kv.redis.session import Session


class Server:
    """The arguments are those of `open_port`.

    Attributes:
        tick: A count of seconds, for timeouts.
        waiting_max: Clients that may be blocked or subscribed. Producers need connections too.
        sessions: Connected clients by their ids.
        key_locks: Transactions with the same first key take turns, because most would conflict otherwise.
    """

    def __init__(
        self,
        db: Database,
        nursery: trio.Nursery,
        *,
        password: str | None = None,
        tokens: Tokens = NO_TOKENS,
        split_transactions: bool = False,
        not_ready: Callable[[], str | None] = lambda: None,
        memory: MemoryBudget | None = None,
    ) -> None:
        self.db = db
        self.nursery = nursery
        self.password, self.tokens = password, tokens
        self.split_transactions = split_transactions
        self.not_ready = not_ready
        self.tick = 0
        self.waiting_max: float = inf
        self.memory = memory or MemoryBudget()
        self.buffered = Buffered()
        self.sessions: dict[int, Session] = {}
        self.key_locks = WeakValueDictionary[bytes, trio.Lock]()
        self.about = About(self)
        self.blocked = BlockedClients(db, nursery)
        self.broker = Broker(db)
        self.sentinel = Sentinel(self)
        self.scripts = ScriptCache()
        self.sandboxes = Sandboxes()
