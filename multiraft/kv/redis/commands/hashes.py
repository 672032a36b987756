"""Commands on hashes."""

from __future__ import annotations

from typing import Final

from multiraft.kv.redis.commands import elements
from multiraft.kv.redis.commands.plan import Command, Plan, Planner, Shape, done, one, plain, same
from multiraft.kv.redis.commands.reply import Reply
from multiraft.kv.redis.words import Words, Wrong, number
from multiraft.kv.types import hashes
from multiraft.kv.types.numbers import INFINITE, NOT_A_FLOAT, is_float
from multiraft.kv.types.tags import HASH


def _set_fields(name: str, shape: Shape) -> Planner:
    def plan(words: Words, _: int) -> Plan:
        key, *pairs = words
        if len(pairs) % 2:
            raise Wrong(f"ERR wrong number of arguments for '{name}' command")
        return one(hashes.set_fields, key, *pairs, shape=shape)

    return plan


def _add_to_field(words: Words, _: int) -> Plan:
    key, field, amount = words
    return one(hashes.add_to_field, key, field, number(amount))


def _there(value: object) -> Reply:
    return int(value is not None)


def _size(value: bytes | None) -> Reply:
    return len(value or b"")


def _add_float(words: Words, _: int) -> Plan:
    if not is_float(words[2]):
        raise Wrong("ERR value is NaN or Infinity" if INFINITE.fullmatch(words[2]) else NOT_A_FLOAT)
    return one(hashes.add_float, *words)


COMMANDS: Final = {
    b"HSET": Command(_set_fields("hset", same), 3, None, True),
    b"HMSET": Command(_set_fields("hmset", done), 3, None, True),
    b"HSETNX": plain(hashes.set_new_field, 3, 3),
    b"HGET": plain(hashes.get_field, 2, 2),
    b"HMGET": plain(hashes.get_fields, 2, None),
    b"HGETALL": plain(hashes.get_all, 1, 1),
    b"HKEYS": plain(hashes.get_all, 1, 1, list),
    b"HVALS": plain(hashes.get_all, 1, 1, lambda fields: list(fields.values())),
    b"HDEL": plain(hashes.delete_fields, 2, None),
    b"HLEN": plain(hashes.count_fields, 1, 1),
    b"HSTRLEN": plain(hashes.get_field, 2, 2, _size),
    b"HEXISTS": plain(hashes.get_field, 2, 2, _there),
    b"HSCAN": elements.scan_command(hashes.scan_fields, HASH, list),
    b"HINCRBY": Command(_add_to_field, 3, 3, True),
    b"HINCRBYFLOAT": Command(_add_float, 3, 3, True),
    b"HRANDFIELD": elements.random_command(hashes.sample, b"WITHVALUES"),
}
