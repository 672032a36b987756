"""EVAL, EVALSHA and SCRIPT.

A script runs in a sandbox process of its client's host, as the body of a transaction. Replicas see only the
calls that it makes. After a conflict it runs again.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from hashlib import sha1
from typing import TYPE_CHECKING, Any, Final

import cbor2
import trio

from multiraft.cbor import loads
from multiraft.engine.host.host import Host
from multiraft.kv.redis import listing, pubsub
from multiraft.kv.redis.arity import ARITIES, CLUSTER_MODE, WRITES, check_command
from multiraft.kv.redis.commands import COMMANDS
from multiraft.kv.redis.commands.reply import Members, NullArray, Pairs, Reply, float_text
from multiraft.kv.redis.commands.unsupported import UNSUPPORTED
from multiraft.kv.redis.databases import Selection
from multiraft.kv.redis.limits import REPLY_BYTES_MAX
from multiraft.kv.redis.wire import OK, Raw, ReplyTooLarge, Text, reply_bytes
from multiraft.kv.redis.words import Words, Wrong, number
from multiraft.kv.redis.workspace import Workspace, transact
from multiraft.kv.siblings import Siblings
from multiraft.ranges import KEY_BYTES_MAX, Refused

if TYPE_CHECKING:
    from multiraft.kv.redis.session import Handler, Session

RPC: Final = "redis-scripts"
SCRIPTS_MAX: Final = 1000
SCRIPTS_BYTES_MAX: Final = 32 << 20

_FLAGS: Final = frozenset(b"no-writes allow-oom allow-stale no-cluster allow-cross-slot-keys".split())
_HANDLERS: Final = listing.HANDLERS | pubsub.HANDLERS
_ALLOWED: Final = frozenset({*COMMANDS, *_HANDLERS, *b"PING ECHO SELECT TIME INFO COMMAND".split()}) - {
    *b"BLPOP BRPOP BRPOPLPUSH BLMOVE BZPOPMIN BZPOPMAX".split()
}


class ScriptCache(dict[bytes, bytes]):
    """Sources by SHA-1. The least recently used is evicted first, and clients then send it again."""

    _siblings: Siblings | None = None

    def share(self, host: Host, siblings: Siblings) -> None:
        """Act as one cache with the other hosts behind the same port."""

        async def answer(body: bytes) -> bytes:
            return cbor2.dumps(self._answer(*loads(body)))

        self._siblings = siblings
        host.answer(RPC, answer)

    async def ask_all(self, verb: str, *arguments: bytes) -> list[Any]:
        """Return the answers of this cache and of those that it is shared with."""
        own = self._answer(verb, *arguments)
        return [own, *(await self._siblings.ask_others(RPC, [verb, *arguments]) if self._siblings else ())]

    def _answer(self, verb: str, *arguments: bytes) -> object:
        match verb:
            case "get":
                return self.get(arguments[0])
            case "has":
                return [each in self for each in arguments]
            case "add":
                self.add(*arguments)
            case "flush":
                self.clear()
        return None

    async def find(self, digest: bytes) -> bytes:
        """Another host has the script if it got it in EVAL, or if this one restarted. Raises: Wrong."""
        if digest in self:
            return self[digest]
        for source in await self.ask_all("get", digest):
            if isinstance(source, bytes):
                return source
        raise Wrong("NOSCRIPT No matching script. Please use EVAL.")

    def add(self, digest: bytes, source: bytes) -> None:
        is_new = self.pop(digest, None) is None
        self[digest] = source
        while is_new and (len(self) > SCRIPTS_MAX or sum(map(len, self.values())) > SCRIPTS_BYTES_MAX):
            del self[next(iter(self))]


def _flags(source: bytes) -> list[bytes]:
    """Parse the shebang line. Raises: Wrong."""
    if not source.startswith(b"#!"):
        return []
    if b"\n" not in source:
        raise Wrong("ERR Invalid script shebang")
    engine, *options = source.partition(b"\n")[0].split()
    if engine != b"#!lua":
        raise Wrong(f"ERR Unexpected engine in script shebang: {engine.decode(errors='replace')}")
    flags: list[bytes] = []
    for option in options:
        if not option.startswith(b"flags="):
            raise Wrong(f"ERR Unknown lua shebang option: {option.decode(errors='replace')}")
        flags += filter(None, option.removeprefix(b"flags=").split(b","))
    for flag in flags:
        if flag not in _FLAGS:
            raise Wrong(f"ERR Unexpected flag in script shebang: {flag.decode(errors='replace')}")
    return flags


async def _load(session: Session, source: bytes) -> bytes:
    """Check a script's syntax, cache it and return its digest. Raises: Wrong."""
    server, digest = session.server, sha1(source, usedforsecurity=False).hexdigest().encode()
    if digest not in server.scripts:
        _flags(source)
        if (reply := await server.sandboxes.run([source], None)) != OK:
            raise Wrong(reply[1:].decode(errors="replace"))
    server.scripts.add(digest, source)
    return digest


async def _eval(session: Session, words: Words, tx: Workspace | None) -> Reply:
    server, source, count = session.server, words[1], number(words[2])
    if count < 0:
        raise Wrong("ERR Number of keys can't be negative")
    if count > len(words) - 3:
        raise Wrong("ERR Number of keys can't be greater than number of args")
    if words[0].startswith(b"EVALSHA"):
        source = await server.scripts.find(source.lower())
    declared, arguments = words[3 : 3 + count], words[3 + count :]
    request = [source, await _load(session, source), session.resp3, declared, arguments]
    read_only = words[0].endswith(b"_RO") or b"no-writes" in _flags(source)
    if words[0].endswith(b"_RO") and source.startswith(b"#!") and b"no-writes" not in _flags(source):
        raise Wrong("ERR Can not execute a script with write flag using *_ro command.")

    async def run(workspace: Workspace) -> Reply:
        answer = partial(_answer, session, workspace, Selection(), read_only)
        check = partial(session.check_wanted, trio.current_time())
        return Raw(await server.sandboxes.run(request, answer, check))

    names = [key for key in declared if 0 < len(key) <= KEY_BYTES_MAX]
    if tx is not None:
        await tx.prefetch(names)
        return await run(tx)
    return await transact(session, names, run)


async def _answer(
    session: Session, tx: Workspace, selection: Selection, read_only: bool, resp3: bool, words: Words
) -> object:
    """Serve `redis.call`."""
    try:
        reply = await _run_command(session, tx, selection, read_only, [words[0].upper(), *words[1:]])
    except Wrong as wrong:
        reply = Refused(str(wrong))
    return _to_lua(
        reply if reply_bytes(reply) <= REPLY_BYTES_MAX else Refused(f"ERR {ReplyTooLarge()}"), resp3
    )


async def _run_command(
    session: Session, tx: Workspace, selection: Selection, read_only: bool, words: Words
) -> Reply:
    name = words[0]
    if name not in ARITIES and name not in CLUSTER_MODE:
        raise Wrong(UNSUPPORTED.get(name, "ERR Unknown Redis command called from script"))
    if name not in _ALLOWED:
        raise Wrong("ERR This Redis command is not allowed from script")
    try:
        check_command(name, words)
    except Wrong:
        raise Wrong("ERR Wrong number of args calling Redis command from script") from None
    selection.check(name, words)
    if read_only and name in WRITES:
        raise Wrong("ERR Write commands are not allowed from read-only scripts.")
    if name in COMMANDS:
        return await COMMANDS[name].make_plan(words[1:], tx.now_ms).run(tx)
    return await _HANDLERS[name](session, words, tx) if name in _HANDLERS else session.answer_locally(words)


def _to_lua(reply: Any, resp3: bool) -> object:
    """Convert a reply to what a script sees. Lists and dicts become tables."""
    match reply:
        case bytes() | int():
            return int(reply) if isinstance(reply, bool) else reply
        case None | NullArray():
            return None if resp3 else False
        case Refused():
            return {b"err": reply.reason.encode()}
        case str():
            return reply.encode() if isinstance(reply, Text) else {b"ok": reply.encode()}
        case float():
            return {b"double": reply} if resp3 else float_text(reply)
        case Mapping() if resp3:
            return {b"map": {key: _to_lua(value, resp3) for key, value in reply.items()}}
        case Members() if resp3:
            return {b"set": dict.fromkeys(reply, True)}
        case Mapping():
            reply = [each for pair in reply.items() for each in pair]
        case Pairs() if not resp3:
            reply = [each for pair in reply for each in pair]
    return [_to_lua(each, resp3) for each in reply]


async def _script(session: Session, words: Words, _: Workspace | None) -> Reply:
    subcommand, cache = words[1].upper(), session.server.scripts
    if subcommand == b"LOAD":
        digest = await _load(session, words[2])
        await cache.ask_all("add", digest, words[2])
        return digest
    if subcommand == b"EXISTS":
        answers = await cache.ask_all("has", *map(bytes.lower, words[2:]))
        return [int(any(each)) for each in zip(*answers, strict=True)]
    if [word.upper() for word in words[2:]] not in ([], [b"ASYNC"], [b"SYNC"]):
        raise Wrong("ERR SCRIPT FLUSH only support SYNC|ASYNC option")
    await cache.ask_all("flush")
    return "OK"


HANDLERS: Final[dict[bytes, Handler]] = {
    b"EVAL": _eval,
    b"EVAL_RO": _eval,
    b"EVALSHA": _eval,
    b"EVALSHA_RO": _eval,
    b"SCRIPT": _script,
}
