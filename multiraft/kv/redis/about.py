"""Commands about the server, and about Redis itself: what tools ask before they begin."""

from __future__ import annotations

import os
from time import monotonic, time_ns
from typing import TYPE_CHECKING, Final

from multiraft.kv.redis import listing
from multiraft.kv.redis.arity import ARITIES, WRITES, check_command
from multiraft.kv.redis.commands import COMMANDS
from multiraft.kv.redis.glob import matcher
from multiraft.kv.redis.wire import Text
from multiraft.kv.redis.words import Words, Wrong
from multiraft.runtime import system

if TYPE_CHECKING:
    from multiraft.kv.redis.server import Server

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


class About:
    """Answers for a whole port."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self.port = 0
        self._began = monotonic()
        self.connections = 0
        """How many there have been."""
        self.replies = 0

    def answer(self, words: Words) -> object:
        """Raises: Wrong."""
        match words[0]:
            case b"PING" if len(words) > 2:
                raise Wrong("ERR wrong number of arguments for 'ping' command")
            case b"PING":
                return words[1] if len(words) == 2 else "PONG"
            case b"ECHO":
                return words[1]
            case b"ROLE":
                return [b"master", 0, []]
            case b"TIME":
                local_us, store_us = time_ns() // 1000, self._server.db.now_ms() * 1000
                is_outlier = abs(local_us - store_us) > 1_000_000  # otherwise keep the microseconds
                seconds, rest = divmod(store_us if is_outlier else local_us, 1_000_000)
                return [b"%d" % seconds, b"%d" % rest]
            case b"COMMAND":
                return _describe(words[1:])
            case b"CONFIG":
                return _config(words[1:])
        return self._info(words[1:])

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

    def _info(self, wanted: Words) -> object:
        sections: dict[str, dict[str, object]] = {
            "Server": {
                "redis_version": REDIS_VERSION,
                "redis_mode": "standalone",
                "server_name": "multiraft",
                "process_id": os.getpid(),
                "tcp_port": self.port,
                "uptime_in_seconds": int(monotonic() - self._began),
            },
            "Clients": {
                "connected_clients": len(self._server.sessions),
                "blocked_clients": self._server.blocked.count,
            },
            "Memory": {
                "used_memory": system.resident_bytes(),
                "maxmemory": 0,
                "maxmemory_policy": "noeviction",
                "number_of_cached_scripts": len(self._server.scripts),
            },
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
    names = [*ARITIES]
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
            command = COMMANDS[name.upper()]
            if command.first_key:
                return [name, *rest][command.first_key : command.last_key + 1 or None : command.step]
            check_command(name.upper(), [name, *rest])
            return [*command.make_plan(rest, 0).keys]
    raise Wrong("ERR Invalid command specified, or it has no keys")


def _entry(name: bytes) -> object:
    """Name, number of words (below 0: at least), flags, first key, last key, step."""
    command, flags = COMMANDS.get(name), ["loading", "stale", "fast"]
    if command or name in WRITES or name in listing.HANDLERS or name.startswith(b"EVAL"):
        flags = ["write" if name in WRITES else "readonly"]
    positions = (command.first_key, command.last_key, command.step) if command else (0, 0, 0)
    return [name.lower(), ARITIES[name], flags, *positions]
