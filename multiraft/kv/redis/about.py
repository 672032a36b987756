"""Commands about the server, and about Redis itself: what tools ask before they begin."""

from __future__ import annotations

import hmac
import os
from collections.abc import Callable
from time import monotonic, time_ns
from typing import Final

from multiraft import system
from multiraft.kv.redis.glob import matcher
from multiraft.kv.redis.listing import FLUSHES, LISTINGS
from multiraft.kv.redis.scripts import SCRIPTS
from multiraft.kv.redis.table import COMMANDS
from multiraft.kv.redis.wire import Text
from multiraft.kv.redis.words import Words, Wrong, number

REDIS_VERSION: Final = "7.0.15"
"""The one whose replies these are, for tools that look."""

SETTINGS: Final = {
    "appendonly": "yes",
    "databases": "1",
    "maxmemory": "0",
    "maxmemory-policy": "noeviction",
    "save": "",
    "timeout": "0",
}
"""What CONFIG GET knows: that nothing acknowledged is lost, and nothing evicted."""

_CLUSTER_MODE: Final = frozenset({b"CLUSTER", b"READONLY", b"READWRITE", b"ASKING"})
"""What clients say that were told to look for a cluster of Redis."""

_KEYLESS: Final = {
    b"PING": -1,
    b"ECHO": 2,
    b"SELECT": 2,
    b"TIME": 1,
    b"COMMAND": -1,
    b"CONFIG": -2,
    b"INFO": -1,
}
_SUBCOMMANDS: Final = {
    b"COMMAND": {b"COUNT": 2, b"LIST": 2, b"INFO": -2, b"GETKEYS": -3},  # without DOCS redis-cli uses its own
    b"CONFIG": {b"GET": -3},
}
_UNSUPPORTED: Final = {
    b"COMMAND": "ERR unknown subcommand '{}'. COMMAND has COUNT, LIST, INFO and GETKEYS here",
    b"CONFIG": "ERR CONFIG {} is not possible: settings are in the host's configuration",
}
ARGUMENT_BYTES_MAX: Final = 8192
"""For COMMAND and CONFIG, which build a description or compile a pattern for each argument."""
_CONNECTION: Final = {
    b"AUTH": -2,
    b"HELLO": -1,
    b"QUIT": -1,
    b"CLIENT": -2,
    b"MULTI": 1,
    b"EXEC": 1,
    b"DISCARD": 1,
    b"WATCH": -2,
    b"UNWATCH": 1,
    b"SCAN": -2,
    b"KEYS": 2,
    b"DBSIZE": 1,
    b"FLUSHDB": -1,
    b"FLUSHALL": -1,
    b"EVAL": -3,
    b"EVALSHA": -3,
    b"SCRIPT": -2,
}


class About:
    """Answers for a whole port.

    Args:
        port: Its number.
        password: What AUTH has to say; None: nothing.
        now_ms: The store's time.
    """

    def __init__(self, port: int, password: str | None, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self._port = port
        self._password = password
        self._began = monotonic()
        self.clients = 0
        """How many there are."""
        self.connections = 0
        """How many there have been, with these."""
        self.replies = 0

    def lets_in(self, user: bytes, password: bytes) -> bool:
        if self._password is None:
            return user == b"default"
        same = hmac.compare_digest(password, self._password.encode())
        return same and user == b"default"

    def malformed(self, name: bytes, words: Words) -> str | None:
        """The error for an unknown command or subcommand, or a wrong arity. These abort a transaction."""
        arity = _KEYLESS.get(name)
        if arity is None:
            return self.unknown(words)
        if name in _SUBCOMMANDS and len(words) > 1:
            if len(words) + sum(map(len, words)) > ARGUMENT_BYTES_MAX:
                return f"ERR the arguments of {name.decode()} are limited to {ARGUMENT_BYTES_MAX} bytes"
            arity = _SUBCOMMANDS[name].get(words[1].upper())
            if arity is None:
                return _UNSUPPORTED[name].format(words[1].decode(errors="replace"))
            name += b"|" + words[1]
        if len(words) != arity if arity > 0 else len(words) < -arity:
            return f"ERR wrong number of arguments for '{name.decode().lower()}' command"
        return None

    @staticmethod
    def unknown(words: Words) -> str:
        """As Redis says it, which some clients read."""
        if words[0].upper() in _CLUSTER_MODE:
            return "ERR This instance has cluster support disabled"
        name, *arguments = (word[:128].decode(errors="replace") for word in words[:20])
        shown = "".join(f"'{argument}' " for argument in arguments)
        return f"ERR unknown command '{name}', with args beginning with: {shown}"

    def answer(self, name: bytes, words: Words, client: int) -> object:
        """Raises: Wrong."""
        if (reason := self.malformed(name, words)) is not None:
            raise Wrong(reason)
        match name:
            case b"PING" if len(words) > 2:
                raise Wrong("ERR wrong number of arguments for 'ping' command")
            case b"PING":
                return words[1] if len(words) == 2 else "PONG"
            case b"ECHO":
                return words[1]
            case b"SELECT":
                return self._select(words[1])
            case b"TIME":
                local_us, store_us = time_ns() // 1000, self._now_ms() * 1000
                is_outlier = abs(local_us - store_us) > 1_000_000  # otherwise keep the microseconds
                seconds, rest = divmod(store_us if is_outlier else local_us, 1_000_000)
                return [b"%d" % seconds, b"%d" % rest]
            case b"COMMAND":
                return _describe(words[1:])
            case b"CONFIG":
                return _config(words[1:])
        return self._info(words[1:], client)

    @staticmethod
    def _select(word: bytes) -> object:
        if number(word):
            raise Wrong("ERR DB index is out of range")
        return "OK"

    def hello(self, client: int, version: int) -> object:
        return {
            b"server": b"redis",
            b"version": REDIS_VERSION.encode(),
            b"proto": version,
            b"id": client,
            b"mode": b"standalone",
            b"role": b"master",
            b"modules": [],
        }

    def _info(self, wanted: Words, _: int) -> object:
        sections: dict[str, dict[str, object]] = {
            "Server": {
                "redis_version": REDIS_VERSION,
                "redis_mode": "standalone",
                "server_name": "multiraft",
                "process_id": os.getpid(),
                "tcp_port": self._port,
                "uptime_in_seconds": int(monotonic() - self._began),
            },
            "Clients": {"connected_clients": self.clients, "blocked_clients": 0},
            "Memory": {"used_memory": system.resident_bytes(), "maxmemory": 0},
            "Persistence": {"loading": 0, "aof_enabled": 1},
            "Stats": {
                "total_connections_received": self.connections,
                "total_commands_processed": self.replies,
            },
            "Replication": {"role": "master", "connected_slaves": 0},
            "Cluster": {"cluster_enabled": 0},
        }
        chosen = {word.decode(errors="replace").lower() for word in wanted} - {"all", "default", "everything"}
        return Text(
            "\r\n".join(
                f"# {title}\r\n" + "".join(f"{name}:{value}\r\n" for name, value in fields.items())
                for title, fields in sections.items()
                if not chosen or title.lower() in chosen
            )
        )


def _config(words: Words) -> object:
    patterns = [matcher(word.lower()) for word in words[1:]]
    return {
        name.encode(): value.encode()
        for name, value in SETTINGS.items()
        if any(matches(name.encode()) for matches in patterns)
    }


def _describe(words: Words) -> object:
    names = [*COMMANDS, *_KEYLESS, *_CONNECTION]
    match [words[0].upper(), *words[1:]] if words else []:
        case []:
            return [_entry(name) for name in names]
        case [b"COUNT"]:
            return len(names)
        case [b"LIST"]:
            return [name.lower() for name in names]
        case [b"INFO", *wanted]:
            known = {*names}
            return [_entry(name.upper()) if name.upper() in known else None for name in wanted or names]
        case [b"GETKEYS", name, *rest] if name.upper() in COMMANDS:
            last = COMMANDS[name.upper()].last_key
            return list(rest[: last if last > 0 else None : COMMANDS[name.upper()].step])
    raise Wrong("ERR Invalid command specified, or it has no keys")


def _entry(name: bytes) -> object:
    """Name, number of words (below 0: at least), flags, first key, last key, step."""
    if (command := COMMANDS.get(name)) is not None:
        words = command.least + 1
        arity = words if command.most == command.least else -words
        return [
            name.lower(),
            arity,
            ["write" if command.write else "readonly"],
            1,
            command.last_key,
            command.step,
        ]
    arity = _KEYLESS.get(name, 0) or _CONNECTION[name]
    flags = ["loading", "stale", "fast"]
    if name in LISTINGS or name in SCRIPTS:
        flags = ["readonly" if name in LISTINGS and name not in FLUSHES else "write"]
    return [name.lower(), arity, flags, 0, 0, 0]
