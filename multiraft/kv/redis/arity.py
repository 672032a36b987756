"""The checks that come before a command runs or is queued: is it known, and has it enough arguments?"""

from __future__ import annotations

from typing import Final

from multiraft.kv.redis.commands import COMMANDS
from multiraft.kv.redis.commands.unsupported import UNSUPPORTED
from multiraft.kv.redis.words import Words, Wrong

_NAMES: Final = {
    1: b"DBSIZE DISCARD EXEC MULTI RANDOMKEY RESET ROLE TIME UNWATCH",
    2: b"ECHO KEYS SELECT",
    3: b"PUBLISH SPUBLISH",
    -1: b"COMMAND FLUSHALL FLUSHDB HELLO INFO PING PUNSUBSCRIBE QUIT SUNSUBSCRIBE UNSUBSCRIBE",
    -2: b"AUTH CLIENT CONFIG PSUBSCRIBE PUBSUB SCAN SCRIPT SENTINEL SSUBSCRIBE SUBSCRIBE WATCH",
    -3: b"EVAL EVAL_RO EVALSHA EVALSHA_RO",
}
ARITIES: Final = {
    name: (command.least + 1) * (1 if command.most == command.least else -1)
    for name, command in COMMANDS.items()
} | {name: arity for arity, names in _NAMES.items() for name in names.split()}
"""Words including the name. A negative number is a minimum."""
WRITES: Final = frozenset(
    [b"FLUSHDB", b"FLUSHALL", b"EVAL", b"EVALSHA", b"PUBLISH", b"SPUBLISH"]
    + [name for name, command in COMMANDS.items() if command.write]
)
_SUBCOMMANDS: Final = {
    b"COMMAND": {b"COUNT": 2, b"LIST": 2, b"INFO": -2, b"GETKEYS": -3},  # without DOCS redis-cli uses its own
    b"CONFIG": {b"GET": -3},
    b"CLIENT": {
        b"ID": 2,
        b"GETNAME": 2,
        b"SETNAME": 3,
        b"SETINFO": 4,
        b"INFO": 2,
        b"LIST": 2,
        b"UNBLOCK": -3,
    },
    b"SENTINEL": {b"MASTERS": 2, b"MYID": 2}
    | dict.fromkeys(b"MASTER GET-MASTER-ADDR-BY-NAME SENTINELS REPLICAS SLAVES CKQUORUM".split(), 3),
    b"SCRIPT": {b"LOAD": 3, b"EXISTS": -3, b"FLUSH": -2},
    b"PUBSUB": {b"CHANNELS": -2, b"NUMSUB": -2, b"NUMPAT": 2, b"SHARDCHANNELS": -2, b"SHARDNUMSUB": -2},
}
CLUSTER_MODE: Final = frozenset({b"CLUSTER", b"READONLY", b"READWRITE", b"ASKING"})
ARGUMENT_BYTES_MAX: Final = 8192
"""For COMMAND and CONFIG, which build a description or compile a pattern for each argument."""


def wrong_arity(name: bytes) -> Wrong:
    return Wrong(f"ERR wrong number of arguments for '{name.decode().lower()}' command")


def check_command(name: bytes, words: Words) -> None:
    """`name` is the first word in upper case. Raises: Wrong."""
    arity = ARITIES.get(name)
    if arity is None:
        raise Wrong(_unknown(name, words))
    if name in _SUBCOMMANDS and len(words) > 1:
        if name in {b"COMMAND", b"CONFIG"} and len(words) + sum(map(len, words)) > ARGUMENT_BYTES_MAX:
            raise Wrong(f"ERR the arguments of {name.decode()} are limited to {ARGUMENT_BYTES_MAX} bytes")
        arity = _SUBCOMMANDS[name].get(words[1].upper())
        if arity is None:
            raise Wrong(_unknown_subcommand(name, words[1][:128].decode(errors="replace")))
        name += b"|" + words[1]
    if len(words) != arity if arity > 0 else len(words) < -arity:
        raise wrong_arity(name)
    if name in COMMANDS and len(words) - 1 > (COMMANDS[name].most or len(words)):
        raise wrong_arity(name)


def _unknown(name: bytes, words: Words) -> str:
    """Some clients parse these messages."""
    if name in CLUSTER_MODE:
        return "ERR This instance has cluster support disabled"
    typed, *arguments = (word[:128].decode(errors="replace") for word in words[:20])
    shown = "".join(f"'{argument}' " for argument in arguments)
    return UNSUPPORTED.get(name) or f"ERR unknown command '{typed}', with args beginning with: {shown}"


def _unknown_subcommand(name: bytes, typed: str) -> str:
    if name == b"CONFIG":
        return f"ERR CONFIG {typed} is not possible: settings are in the host's configuration"
    *others, last = map(bytes.decode, _SUBCOMMANDS[name])
    return f"ERR unknown subcommand '{typed}'. {name.decode()} has {', '.join(others)} and {last} here"
