"""Scripts: EVAL, EVALSHA, SCRIPT. They need what `multiraft[scripts]` installs, which is Lua.

No member of a group ever runs one. A script runs beside the host that its client talks to (sandbox.py), and
gets a copy of what stands at its keys. What it writes there enters the log as operations, on the condition
that none of these keys has changed meanwhile; else it runs again. So it takes effect as one, or not at all.
"""

from __future__ import annotations

import atexit
from collections.abc import Awaitable, Callable, Sequence
from hashlib import sha1
from typing import Any, Final, cast
from weakref import WeakValueDictionary

import trio

from multiraft.kv.commands import Refused, check_key, encode_operations
from multiraft.kv.expiry import EXPIRED_EARLY
from multiraft.kv.redis.sandbox import Sandbox
from multiraft.kv.redis.words import Words, Wrong, number
from multiraft.kv.store import Outcome, Store

SCRIPTS_MAX: Final = 1000
SCRIPTS_BYTES_MAX: Final = 32 << 20
"""Remembered by their sums; the oldest are forgotten first, and clients send them again."""
RUNS_MAX: Final = 100
"""Of one script, whose keys others change again and again."""

OTHER_GROUP: Final = (
    "CROSSSLOT the keys of a script must lie in one group; keys with a common beginning mostly do"
)

_known: Final[dict[bytes, bytes]] = {}
"""Scripts by their sums."""
_sandbox: Final = Sandbox()
atexit.register(_sandbox.close)
_turn: Final = trio.CapacityLimiter(1)
"""For the sandbox."""
_lines: Final = WeakValueDictionary[bytes, trio.Lock]()
"""Scripts of this host that have the same first key run one after the other: else most would run in vain."""

Job = Callable[[Store], Awaitable[object]]


def _remember(source: bytes) -> bytes:
    """Its sum."""
    total = sha1(source, usedforsecurity=False).hexdigest().encode()
    new = _known.pop(total, None) is None
    _known[total] = source
    while new and (len(_known) > SCRIPTS_MAX or sum(map(len, _known.values())) > SCRIPTS_BYTES_MAX):
        del _known[next(iter(_known))]
    return total


def _eval(words: Words) -> Job:
    _arguments(words, 2, "eval")
    job = _running(words[0], words[1:])
    _remember(words[0])
    return job


def _eval_by_sum(words: Words) -> Job:
    _arguments(words, 2, "evalsha")
    source = _known.get(words[0].lower())
    if source is None:
        raise Wrong("NOSCRIPT No matching script. Please use EVAL.")
    return _running(source, words[1:])


def _running(source: bytes, words: Words) -> Job:
    count = number(words[0])
    if count < 0:
        raise Wrong("ERR Number of keys can't be negative")
    if count > len(words) - 1:
        raise Wrong("ERR Number of keys can't be greater than number of args")
    names, arguments = words[1 : count + 1], words[count + 1 :]
    try:
        for name in names:
            check_key(name)
    except ValueError as wrong:
        raise Wrong(f"ERR {wrong}") from None

    async def run_until_done(store: Store) -> object:
        for _ in range(RUNS_MAX):
            found = await _read(store, names)
            now = store.now_ms()  # after the read, which may be the first contact with a peer
            reply, writes, watched = await trio.to_thread.run_sync(
                _sandbox.carry_out, source, names, arguments, found, now, limiter=_turn
            )
            if not writes:
                if len(watched) <= 2:
                    return reply
                # While a group divides, keys are read one after the other. They have to be of one moment.
                writes = [["version", names[0]]]
            result = await store.propose(names[0], encode_operations(now, writes, watched))
            if isinstance(result, list) and EXPIRED_EARLY in result:
                return EXPIRED_EARLY
            if result is not None:  # else a key has changed
                return result if isinstance(result, Refused) else reply
        return Refused("TRYAGAIN others change the keys of the script all the time; nothing was done")

    async def run_script(store: Store) -> object:
        if len({store.place(name) for name in names}) > 1:
            return Refused(OTHER_GROUP)
        async with _lines.setdefault(b"".join(names[:1]), trio.Lock()):
            return await run_until_done(store)

    return run_script


async def _read(store: Store, names: Words) -> Sequence[Any]:
    if not names:
        return ()
    outcome = Outcome()
    store.read(names[0], [["contents", name] for name in names], outcome)
    return cast("Sequence[Any]", await outcome.wait())


def _script(words: Words) -> Job:
    match [words[0].upper(), *words[1:]] if words else []:
        case [b"LOAD", source]:
            answer: object = _remember(source)
        case [b"EXISTS", *sums] if sums:
            answer = [int(each.lower() in _known) for each in sums]
        case [b"FLUSH"] | [b"FLUSH", b"ASYNC" | b"SYNC" | b"async" | b"sync"]:
            _known.clear()
            answer = "OK"
        case _:
            raise Wrong(
                "ERR unknown subcommand or wrong number of arguments. SCRIPT has LOAD, EXISTS and FLUSH here"
            )

    async def say(_: Store) -> object:
        return answer

    return say


def _arguments(words: Words, least: int, name: str) -> None:
    if len(words) < least:
        raise Wrong(f"ERR wrong number of arguments for '{name}' command")


SCRIPTS: Final[dict[bytes, Callable[[Words], Job]]] = {
    b"EVAL": _eval,
    b"EVALSHA": _eval_by_sum,
    b"SCRIPT": _script,
}
