"""Publish and subscribe, at most once. Messages are neither logged nor stored.

A subscription is known only to its own host, and PUBLISH calls every other host that is reachable.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

import cbor2

from multiraft.cbor import loads
from multiraft.engine.host.asking import ask_each
from multiraft.kv.redis.arity import wrong_arity
from multiraft.kv.redis.commands.reply import Push, Reply
from multiraft.kv.redis.glob import matcher
from multiraft.kv.redis.limits import MESSAGE_BYTES_MAX, SUBSCRIPTION_BYTES, WORD_OVERHEAD_BYTES
from multiraft.kv.redis.wire import encode
from multiraft.kv.redis.words import Words, Wrong
from multiraft.kv.redis.workspace import Workspace
from multiraft.ranges import Database

if TYPE_CHECKING:
    from multiraft.kv.redis.session import Handler, Session

RPC: Final = "redis-pubsub"
ANSWER_S: Final = 2.0
CHANNEL, PATTERN, SHARD = KINDS = b"", b"p", b"s"
"""Each is also the prefix of its commands and messages."""
SUBSCRIBING: Final = {
    (kind + verb).upper(): (kind, verb == b"subscribe")
    for kind in KINDS
    for verb in (b"subscribe", b"unsubscribe")
}


class Broker:
    """The subscriptions of one host."""

    def __init__(self, db: Database) -> None:
        self._db = db
        self.count = 0
        """Clients with a subscription."""
        self._subscribers: dict[bytes, dict[bytes, dict[Session, None]]] = {kind: {} for kind in KINDS}
        self._matchers: dict[bytes, Callable[[bytes], object]] = {}

    def listen(self) -> None:
        """Accept messages from other hosts."""

        async def answer(body: bytes) -> bytes:
            return cbor2.dumps(self._answer(*loads(body)))

        self._db.cluster.host.answer(RPC, answer)

    def change(self, session: Session, words: Words) -> None:
        """Run one of the `SUBSCRIBING` commands, which has a reply for each name. Raises: Wrong."""
        kind, adds = SUBSCRIBING[words[0]]
        if adds:
            session.check_may_wait()
        if not session.subscriptions:
            session.subscriptions = {each: {} for each in KINDS}
        own = session.subscriptions
        for name in [*(words[1:] or own[kind])] or [None]:
            if name is not None and adds != (name in own[kind]):
                (self._add if adds else self._remove)(session, kind, name)
            count = len(own[SHARD]) if kind == SHARD else len(own[CHANNEL]) + len(own[PATTERN])
            session.say(Push([words[0].lower(), name, count]))

    def remove_all(self, session: Session) -> None:
        for kind, names in session.subscriptions.items():
            for name in [*names]:
                self._remove(session, kind, name)

    def _add(self, session: Session, kind: bytes, name: bytes) -> None:
        if kind == PATTERN and name not in self._matchers:
            self._matchers[name] = matcher(name)
        self._subscribers[kind].setdefault(name, {})[session] = None
        session.subscriptions[kind][name] = None
        self.count += not session.subscription_bytes
        session.subscription_bytes += len(name) + SUBSCRIPTION_BYTES

    def _remove(self, session: Session, kind: bytes, name: bytes) -> None:
        session.subscription_bytes -= len(name) + SUBSCRIPTION_BYTES
        self.count -= not session.subscription_bytes
        del session.subscriptions[kind][name], self._subscribers[kind][name][session]
        if not self._subscribers[kind][name]:
            del self._subscribers[kind][name]
            if kind == PATTERN:
                del self._matchers[name]

    async def publish(self, words: Words, *, count_only: bool = False) -> int:
        """Return the number of receivers."""
        kind = SHARD if words[0] == b"SPUBLISH" else CHANNEL
        return sum(await self.ask_all("publish", kind, [words[1], None if count_only else words[2]]))

    async def ask_all(self, verb: str, kind: bytes, arguments: list[Any]) -> list[Any]:
        """Return the answers of this host and of those that answer in time."""
        host, answers = self._db.cluster.host, [self._answer(verb, kind, arguments)]
        peers = [each for each in self._db.peers() if not host.is_silent(each)]
        return [*answers, *(await ask_each(host, peers, RPC, [verb, kind, arguments], ANSWER_S)).values()]

    def _answer(self, verb: str, kind: bytes, arguments: list[Any]) -> Any:
        subscribers = self._subscribers[kind]
        if verb == "names":
            return [*filter(matcher(arguments[0]), subscribers)]
        if verb == "counts":
            return [len(subscribers.get(name, ())) for name in arguments]
        channel, message = arguments
        count = _deliver(subscribers.get(channel, {}), Push([kind + b"message", channel, message]))
        for pattern, matches in self._matchers.items() if kind == CHANNEL else ():
            if matches(channel):
                push = Push([b"pmessage", pattern, channel, message])
                count += _deliver(self._subscribers[PATTERN][pattern], push)
        return count


def _deliver(sessions: dict[Session, None], push: Push) -> int:
    if push[-1] is not None:
        encoded = {resp3: encode(push, resp3) for resp3 in {session.resp3 for session in sessions}}
        for session in sessions:
            session.push(encoded[session.resp3])
    return len(sessions)


async def _publish(session: Session, words: Words, tx: Workspace | None) -> Reply:
    size = len(words[1]) + len(words[2]) + (tx.message_bytes if tx else 0)
    if size > MESSAGE_BYTES_MAX:
        raise Wrong(f"ERR a command or script can publish at most {MESSAGE_BYTES_MAX >> 20} MiB")
    if tx is not None:
        tx.messages.append(words)
        tx.message_bytes = size + 3 * WORD_OVERHEAD_BYTES
    return await session.server.broker.publish(words, count_only=tx is not None)


async def _inspect(session: Session, words: Words, _: Workspace | None) -> Reply:
    broker, subcommand, arguments = session.server.broker, words[1].upper(), [*words[2:]]
    kind = SHARD if subcommand.startswith(b"SHARD") else PATTERN if subcommand == b"NUMPAT" else CHANNEL
    if subcommand.endswith(b"NUMSUB"):
        rows = zip(arguments, *await broker.ask_all("counts", kind, arguments), strict=True)
        return [each for name, *counts in rows for each in (name, sum(counts))]
    if len(arguments) > 1:
        raise wrong_arity(b"pubsub|" + subcommand)
    names = set[bytes]().union(*await broker.ask_all("names", kind, arguments or [b"*"]))
    return len(names) if kind == PATTERN else sorted(names)


HANDLERS: Final[dict[bytes, Handler]] = {b"PUBLISH": _publish, b"SPUBLISH": _publish, b"PUBSUB": _inspect}
