"""Commands on the bits of strings."""

from __future__ import annotations

import operator
from functools import partial, reduce
from typing import Final

from multiraft.kv.redis.commands import storing
from multiraft.kv.redis.commands.plan import (
    STRINGS_AT_ONCE,
    Command,
    Plan,
    Procedure,
    Transaction,
    first,
    one,
    refusal_in,
    refuse_unless_missing,
)
from multiraft.kv.redis.commands.reply import Reply
from multiraft.kv.redis.words import SYNTAX, Words, Wrong, at_least, choice, keywords, number
from multiraft.kv.types import bits, keys, strings
from multiraft.kv.types.tags import STRING

_BAD_OFFSET: Final = "ERR bit offset is not an integer or out of range"
_BAD_TYPE: Final = (
    "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is."
)
_UNITS: Final = {b"BYTE": bits.BYTE, b"BIT": 1}
_ACTIONS: Final = {b"GET": bits.GET, b"SET": bits.SET, b"INCRBY": bits.INCRBY}
_OVERFLOWS: Final = {b"WRAP": bits.WRAP, b"SAT": bits.SAT, b"FAIL": bits.FAIL}
_OPERATORS: Final = {b"AND": operator.and_, b"OR": operator.or_, b"XOR": operator.xor, b"NOT": operator.xor}


def _offset(word: bytes, scale: int = 1) -> int:
    if (offset := at_least(0, word, _BAD_OFFSET) * scale) >= 1 << 32:
        raise Wrong(_BAD_OFFSET)
    return offset


def _get(words: Words, _: int) -> Plan:
    return one(bits.get, words[0], (bits.GET, False, 1, _offset(words[1]), 0, bits.WRAP), shape=first)


def _set(words: Words, _: int) -> Plan:
    offset = _offset(words[1])
    bit = choice(words[2], {b"0": 0, b"1": 1}, "ERR bit is not an integer or out of range")
    return one(bits.change, words[0], (bits.SET, False, 1, offset, bit, bits.WRAP), shape=first)


def _span(words: Words) -> tuple[int, int | None, int]:
    if len(words) > 3:
        raise Wrong(SYNTAX)
    return (
        number(words[0]) if words else 0,
        number(words[1]) if words[1:] else None,
        choice(words[2], _UNITS) if words[2:] else bits.BYTE,
    )


def _count(words: Words, _: int) -> Plan:
    if len(words) == 2:
        return refuse_unless_missing(words[0], STRING, Wrong(SYNTAX), 0)
    try:
        return one(bits.count, words[0], *_span(words[1:] or [b"0", b"-1"]))
    except Wrong as wrong:
        return refuse_unless_missing(words[0], STRING, wrong, 0)


def _find(words: Words, _: int) -> Plan:
    if (bit := number(words[1])) not in (0, 1):
        raise Wrong("ERR The bit argument must be 1 or 0.")
    try:
        return one(bits.find, words[0], bit, *_span(words[2:]))
    except Wrong as wrong:
        return refuse_unless_missing(words[0], STRING, wrong, -bit)


def _fields(may_write: bool, words: Words, _: int) -> Plan:
    steps: list[bits.Step] = []
    overflow = bits.WRAP
    for option, arguments in keywords(words[1:], {b"GET": 2, b"SET": 3, b"INCRBY": 3, b"OVERFLOW": 1}):
        if option == b"OVERFLOW":
            overflow = choice(arguments[0], _OVERFLOWS, "ERR Invalid OVERFLOW type specified")
            continue
        kind, where, *operand = arguments
        signed, width = kind.startswith(b"i"), at_least(1, kind[1:], _BAD_TYPE)
        if not kind.startswith((b"i", b"u")) or width > 63 + signed:
            raise Wrong(_BAD_TYPE)
        offset = _offset(where[1:], width) if where.startswith(b"#") else _offset(where)
        steps.append(
            (_ACTIONS[option], signed, width, offset, number(operand[0]) if operand else 0, overflow)
        )
    writes = any(step[0] != bits.GET for step in steps)
    if writes and not may_write:
        raise Wrong("ERR BITFIELD_RO only supports the GET subcommand")
    return one(bits.change if writes else bits.get, words[0], *steps)


def _combine(words: Words, _: int) -> Procedure:
    name, target, *sources = words
    combine, inverts = choice(name, _OPERATORS), name.upper() == b"NOT"
    if inverts and len(sources) > 1:
        raise Wrong("ERR BITOP NOT must be called with a single source key.")

    async def run(tx: Transaction) -> Reply:
        size, result = 0, 0
        for at in range(0, len(sources), STRINGS_AT_ONCE):
            values = await tx.preview_many([(strings.get, key) for key in sources[at : at + STRINGS_AT_ONCE]])
            if refusal := refusal_in(values):
                return refusal
            size = max(size, *(len(value or b"") for value in values))
            numbers = (int.from_bytes(value or b"", "little") for value in values)
            result = reduce(combine, numbers, result) if at else reduce(combine, numbers)
        if not size:
            tx.call(keys.delete, target)
            return 0
        if inverts:
            result ^= (1 << 8 * size) - 1
        await storing.store_item(tx, target, STRING, 0, result.to_bytes(size, "little"), ())
        return size

    return Procedure(words[1:], run)


COMMANDS: Final = {
    b"GETBIT": Command(_get, 2, 2, False),
    b"SETBIT": Command(_set, 3, 3, True),
    b"BITCOUNT": Command(_count, 1, None, False),
    b"BITPOS": Command(_find, 2, None, False),
    b"BITFIELD": Command(partial(_fields, True), 1, None, True),
    b"BITFIELD_RO": Command(partial(_fields, False), 1, None, False),
    b"BITOP": Command(_combine, 3, None, True, first_key=2, last_key=-1),
}
