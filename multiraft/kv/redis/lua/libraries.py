"""The functions of bit, cjson, cmsgpack and struct. Each takes Lua values and returns a list of results."""

from __future__ import annotations

import json
import operator
import re
import struct
from collections.abc import Callable, Iterator
from functools import partial, reduce
from math import inf, isfinite
from typing import Any, Final, Literal

from lupa.lua51 import lua_type

Results = list[object]

_MASK: Final = 0xFFFFFFFF
_MSGPACK_DEPTH_MAX: Final = 16
_FLOAT32_MAX: Final = 3.4028234663852886e38


def _string(value: object) -> bytes:
    if type(value) in {int, float}:
        return b"%.14g" % _number(value)
    if not isinstance(value, bytes):
        raise TypeError("bad argument: string expected")
    return value


def _number(value: Any) -> float:
    if type(value) not in {int, float, bytes}:
        raise TypeError("bad argument: number expected")
    return float(int(value, 16) if type(value) is bytes and b"x" in value.lower() else value)


def _array_length(pairs: list[tuple[Any, Any]]) -> int:
    """The highest key, or -1 unless all keys are positive integers."""
    is_array = all(type(key) is int and key > 0 for key, _ in pairs)
    return max((key for key, _ in pairs), default=0) if is_array else -1


# --- bit --------------------------------------------------------------------------------------


def _unsigned(value: object) -> int:
    return round(number) & _MASK if isfinite(number := _number(value)) else 0


def _signed(bits: int) -> int:
    return ((bits + (1 << 31)) & _MASK) - (1 << 31)


_BIT: Final[dict[bytes, Callable[..., int]]] = {
    b"tobit": int,
    b"bnot": operator.invert,
    b"band": lambda *all_: reduce(operator.and_, all_),
    b"bor": lambda *all_: reduce(operator.or_, all_),
    b"bxor": lambda *all_: reduce(operator.xor, all_),
    b"lshift": lambda bits, by: bits << by % 32,
    b"rshift": lambda bits, by: bits >> by % 32,
    b"arshift": lambda bits, by: _signed(bits) >> by % 32,
    b"rol": lambda bits, by: bits << by % 32 | bits >> -by % 32,
    b"ror": lambda bits, by: bits >> by % 32 | bits << -by % 32,
    b"bswap": lambda bits: int.from_bytes(bits.to_bytes(4), "little"),
}


def _bit(operation: Callable[..., int], first: object = None, *others: object) -> Results:
    return [_signed(operation(*map(_unsigned, (first, *others))))]


def _to_hex(value: object, digits: object = 8) -> Results:
    count = _signed(_unsigned(digits))
    return [((b"%08X" if count < 0 else b"%08x") % _unsigned(value))[max(8 - abs(count), 0) :]]


# --- cjson ------------------------------------------------------------------------------------


def _to_json(settings: Any, value: Any, depth: int) -> bytes:
    if type(value) is bytes:
        text = json.dumps(value.decode("latin-1"), ensure_ascii=False).encode("latin-1")
        return text.replace(b"/", b"\\/").replace(b"\x7f", b"\\u007f")
    if type(value) is bool:
        return b"true" if value else b"false"
    if type(value) in {int, float}:
        if not isfinite(value) and not settings[b"encode_invalid_numbers"][1]:
            raise ValueError("Cannot serialise number: must not be NaN or Inf")
        return b"%.*g" % (settings[b"encode_number_precision"][1], value)
    if value is None or lua_type(value) == "userdata":
        return b"null"
    if lua_type(value) != "table":
        raise TypeError(f"Cannot serialise {lua_type(value)}: type not supported")
    if depth > settings[b"encode_max_depth"][1]:
        raise ValueError(f"Cannot serialise, excessive nesting ({depth})")
    pairs = [(key, _to_json(settings, each, depth + 1)) for key, each in value.items()]
    length, (convert, ratio, safe) = _array_length(pairs), settings[b"encode_sparse_array"].values()
    is_sparse = ratio and length > max(safe, ratio * len(pairs))
    if is_sparse and not convert:
        raise ValueError("Cannot serialise table: excessively sparse array")
    if length > 0 and not is_sparse:
        elements = dict(pairs)
        return b"[%b]" % b",".join(elements.get(at + 1, b"null") for at in range(length))
    return b"{%b}" % b",".join(_to_json(settings, _string(key), depth) + b":" + text for key, text in pairs)


def _from_json(settings: Any, null: object, text: object) -> Results:
    def convert(value: object, depth: int) -> object:
        if isinstance(value, str):
            return value.encode(errors="surrogateescape")
        if not isinstance(value, (list, dict)):
            return null if value is None else value
        if depth > settings[b"decode_max_depth"][1]:
            raise ValueError(f"Found too many nested data structures ({depth})")
        pairs = value.items() if isinstance(value, dict) else enumerate(value, 1)
        return {convert(key, depth): convert(each, depth + 1) for key, each in pairs}

    constant = float if settings[b"decode_invalid_numbers"][1] else int  # int refuses NaN and Infinity
    decoded = _string(text).decode(errors="surrogateescape")
    return [convert(json.loads(decoded, parse_int=float, parse_constant=constant, strict=False), 1)]


# --- cmsgpack ---------------------------------------------------------------------------------


def _to_msgpack(value: Any, depth: int = 0) -> Any:
    import msgpack  # other scripts work without it

    if type(value) is bytes:
        return msgpack.packb(value.decode(errors="surrogateescape"), unicode_errors="surrogateescape")
    if type(value) is float:
        fits = abs(value) <= _FLOAT32_MAX and struct.unpack("f", struct.pack("f", value))[0] == value
        return msgpack.packb(value, use_single_float=fits or abs(value) == inf)
    if lua_type(value) != "table" or depth == _MSGPACK_DEPTH_MAX:
        return msgpack.packb(value if isinstance(value, int) else None)
    pairs, packer = [*value.items()], msgpack.Packer()
    if _array_length(pairs) == len(pairs):
        header, values = packer.pack_array_header(len(pairs)), [each for _, each in sorted(pairs)]
    else:
        header, values = packer.pack_map_header(len(pairs)), [each for pair in pairs for each in pair]
    return header + b"".join([_to_msgpack(each, depth + 1) for each in values])


def _from_msgpack(data: bytes, limit: float, offset: int = 0) -> Results:
    """Return the next offset, or -1 at the end, and up to `limit` values."""
    import msgpack

    if limit < 0 or not 0 <= offset <= len(data):
        raise ValueError(f"Invalid request to unpack with offset of {offset} and limit of {limit}.")
    unpacker = msgpack.Unpacker(raw=True, strict_map_key=False, timestamp=1, ext_hook=lambda *_: None)
    unpacker.feed(data[offset:])
    values = Results()
    while (at := offset + unpacker.tell()) < len(data) and len(values) < limit:
        try:
            values.append(unpacker.unpack())
        except msgpack.OutOfData:
            raise ValueError("Missing bytes in input.") from None
        except ValueError:
            raise ValueError("Bad data format in input.") from None
    return [at if at < len(data) else -1, *values]


# --- struct -----------------------------------------------------------------------------------

_SIZES: Final = dict(zip("bBhHlLTiIfdxcs", (1, 1, 2, 2, 8, 8, 8, 4, 4, 4, 8, 1, 1, 0), strict=True))
_INTEGER_BYTES_MAX: Final = 32
Order = Literal["little", "big"]


def _fields(format_: object) -> Iterator[tuple[str, int, int, Order]]:
    """Yield each field's letter, size, alignment and byte order."""
    order: Order = "little"
    alignment = 1
    for option in re.findall(r"[iIc!]\d*|[^ ]", _string(format_).decode("latin-1")):
        letter = option[0]
        size = int(option[1:] or _SIZES.get(letter, 8))
        if letter in "<>=":
            order = "big" if letter == ">" else "little"
        elif letter == "!" and size.bit_count() == 1:
            alignment = size
        elif letter not in _SIZES or (letter != "c" and size > _INTEGER_BYTES_MAX):
            raise ValueError(f"invalid format option '{option}'")
        else:
            yield letter, size, 1 if letter == "c" else min(size, alignment) or 1, order


def _pack(format_: object, *values: object) -> Results:
    data, remaining = bytearray(), iter(values)
    for letter, size, alignment, order in _fields(format_):
        data += bytes(-len(data) % alignment)
        value = 0 if letter == "x" else next(remaining, None)
        if letter in "cs":
            if len(text := _string(value)) < size:
                raise ValueError("string too short")
            data += text + b"\0" if letter == "s" else text[: size or None]
        elif letter in "fd":
            data += struct.pack("<>"[order == "big"] + letter, _number(value))
        else:
            data += (int(_number(value)) % 256 ** min(size, 8)).to_bytes(size, order)
    return [bytes(data)]


def _unpack(format_: object, text: object, position: object = None) -> Results:
    data, at, values = _string(text), 0 if position is None else int(_number(position)) - 1, Results()
    if at < 0:
        raise ValueError("offset must be 1 or greater")
    for letter, size, alignment, order in _fields(format_):
        at += -at % alignment
        end = data.find(b"\0", at) if letter == "s" else at + size
        if letter == "c" and not size:
            end += int(_number(values.pop() if values else None))
        if not at <= end <= len(data):
            raise ValueError("data string too short")
        piece, at = data[at:end], end + (letter == "s")
        if letter in "cs":
            values.append(piece)
        elif letter in "fd":
            values += struct.unpack("<>"[order == "big"] + letter, piece)
        elif letter != "x":
            values.append(float(int.from_bytes(piece, order, signed=letter.islower())))
    return [*values, at + 1]


def _size(format_: object) -> Results:
    total = 0
    for letter, size, alignment, _ in _fields(format_):
        if letter in "cs" and not size:
            raise ValueError("options 'c0' and 's' have no fixed size")
        total += -total % alignment + size
    return [total]


FUNCTIONS: Final[dict[bytes, Callable[..., Results]]] = {
    **{b"bit." + name: partial(_bit, operation) for name, operation in _BIT.items()},
    b"bit.tohex": _to_hex,
    b"cjson.encode": lambda settings, value: [_to_json(settings, value, 1)],
    b"cjson.decode": _from_json,
    b"cmsgpack.pack": lambda first, *others: [b"".join(map(_to_msgpack, (first, *others)))],
    b"cmsgpack.unpack": lambda data: _from_msgpack(data, inf)[1:],
    b"cmsgpack.unpack_one": lambda data, offset=0: _from_msgpack(data, 1, offset),
    b"cmsgpack.unpack_limit": _from_msgpack,
    b"struct.pack": _pack,
    b"struct.unpack": _unpack,
    b"struct.size": _size,
}
