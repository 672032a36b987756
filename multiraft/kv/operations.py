"""What can be done to a group's keys, by the names under which the log and queries have it.

An operation is a function of a `Keyspace` and of what CBOR has. It is carried out on every host, on the same
state, at the same place of the log: so none of them looks at a clock, at chance or at anything local, and
**what one does under its name never changes**. A change takes a new name, which hosts that do not know it
refuse to pass over (commands.py). Operations that raise `OperationError` have changed nothing.

Results are what CBOR has, too: text is a status ("OK"), bytes are a value.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from decimal import Decimal
from fractions import Fraction
from typing import Any, Final

from multiraft.kv.keyspace import FIELDS_AT_ONCE, VALUE_BYTES_MAX, Hash, Keyspace, OperationError
from multiraft.kv.results import READ_TOO_LARGE, RESULT_BYTES_MAX
from multiraft.ranges.state.rows import HASH, STRING, Record
from multiraft.types import KeyRange

NOT_AN_INTEGER: Final = "ERR value is not an integer or out of range"
NOT_A_FLOAT: Final = "ERR value is not a valid float"
TOO_LONG: Final = "ERR string exceeds maximum allowed size (proto-max-bulk-len)"
INTEGER_MIN, INTEGER_MAX = -(1 << 63), (1 << 63) - 1

_INTEGER = re.compile(rb"0|-?[1-9][0-9]{0,18}")
_INFINITE = re.compile(rb"[+-]?inf(inity)?", re.IGNORECASE)
_FLOAT = re.compile(rb"[+-]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][+-]?[0-9]{1,4})?")

Operation = Callable[..., object]


class ResultTooLarge(OperationError):
    """A read stopped at `RESULT_BYTES_MAX`."""


def integer(text: bytes) -> int | None:
    """A signed number of 64 bits, written as Redis writes it: no plus, no zeros in front, no spaces."""
    if not _INTEGER.fullmatch(text):
        return None
    number = int(text)
    return number if INTEGER_MIN <= number <= INTEGER_MAX else None


# --- strings ---------------------------------------------------------------------------------


def get(keys: Keyspace, key: bytes) -> object:
    record = keys.string(key)
    return None if record is None else record.value


def put(
    keys: Keyspace,
    key: bytes,
    value: bytes,
    expires: int,
    keep_expiry: bool,
    only: bool | None,
    give_old: bool,
) -> object:
    """Set a string. `only`: if the key is there (True) or not (False). None is the answer where it was not
    set."""
    old = keys.record(key)
    if give_old and old is not None and old.kind != STRING:
        keys.string(key)  # raises
    answer: object = "OK"
    if give_old:
        answer = None if old is None else old.value
    if only is not None and only != (old is not None):
        return answer if give_old else None
    if keep_expiry and old is not None:
        expires = old.expires
    keys.write(key, Record(STRING, 0, expires, value))
    return answer


def take(keys: Keyspace, key: bytes) -> object:
    """A string's value; the key is gone then."""
    record = keys.string(key)
    if record is None:
        return None
    keys.delete(key)
    return record.value


def get_and_expire(keys: Keyspace, key: bytes, expires: int) -> object:
    """A string's value; it expires at another moment from then on, 0 for never."""
    record = keys.string(key)
    if record is None:
        return None
    value = record.value
    keys.expire(key, record, expires)
    return value


def add(keys: Keyspace, key: bytes, amount: int) -> object:
    record = keys.string(key)
    number = 0 if record is None else integer(record.value)
    if number is None:
        raise OperationError(NOT_AN_INTEGER)
    number += amount
    if not INTEGER_MIN <= number <= INTEGER_MAX:
        raise OperationError("ERR increment or decrement would overflow")
    _set_value(keys, key, record, b"%d" % number)
    return number


def add_float(keys: Keyspace, key: bytes, amount: bytes) -> object:
    record = keys.string(key)
    texts = (b"0" if record is None else record.value, amount)
    numbers = [floating(text) for text in texts if not _INFINITE.fullmatch(text)]
    if None in numbers:
        raise OperationError(NOT_A_FLOAT)
    if len(numbers) < len(texts):
        raise OperationError("ERR increment would produce NaN or Infinity")
    value = _text_of(_rounded(sum(filter(None, numbers), Fraction(0))))
    _set_value(keys, key, record, value)
    return value


def append(keys: Keyspace, key: bytes, more: bytes) -> object:
    record = keys.string(key)
    value = more if record is None else record.value + more
    if len(value) > VALUE_BYTES_MAX:
        raise OperationError(TOO_LONG)
    _set_value(keys, key, record, value)
    return len(value)


def length(keys: Keyspace, key: bytes) -> object:
    record = keys.string(key)
    return 0 if record is None else len(record.value)


def get_range(keys: Keyspace, key: bytes, first: int, last: int) -> object:
    """Bytes `first` to `last`, both included, counted from the end if below 0."""
    record = keys.string(key)
    value = b"" if record is None else record.value
    if first < 0 and last < 0 and first > last:
        return b""
    size = len(value)
    first = max(first + size if first < 0 else first, 0)
    last = max(last + size if last < 0 else last, 0)
    return value[first : last + 1]


def set_range(keys: Keyspace, key: bytes, offset: int, piece: bytes) -> object:
    record = keys.string(key)
    value = b"" if record is None else record.value
    if not piece:
        return len(value)
    if offset + len(piece) > VALUE_BYTES_MAX:
        raise OperationError(TOO_LONG)
    value = value[:offset].ljust(offset, b"\0") + piece + value[offset + len(piece) :]
    _set_value(keys, key, record, value)
    return len(value)


def _set_value(keys: Keyspace, key: bytes, record: Record | None, value: bytes) -> None:
    if record is None:
        keys.write(key, Record(STRING, 0, 0, value))
    else:
        record.value = value
        keys.change(key, record)


# --- numbers with a fraction -------------------------------------------------------------------
# Redis reckons in the 80-bit numbers of x86: 64 bits of precision, rounded to the nearest. So do we, and
# with integers alone, whose results no processor and no library changes.

_PRECISION: Final = 64
_WHOLE_MAX: Final = 10**4300


def floating(text: bytes) -> Fraction | None:
    """The number that `text` says, as far as 64 bits have it."""
    if not _FLOAT.fullmatch(text) or len(text) > 300:
        return None
    return _rounded(Fraction(text.decode()))


def _rounded(number: Fraction) -> Fraction:
    if not number:
        return number
    size = abs(number)
    shift = _PRECISION - (size.numerator.bit_length() - size.denominator.bit_length())
    scaled = size * Fraction(2) ** shift
    if scaled >= 1 << _PRECISION:
        shift -= 1
        scaled /= 2
    nearest = Fraction(round(scaled)) / Fraction(2) ** shift  # ties go to the even one
    return nearest if number > 0 else -nearest


def _text_of(number: Fraction) -> bytes:
    """17 digits behind the point, without the zeros at their end."""
    scaled = round(abs(number) * 10**17)
    whole, rest = divmod(scaled, 10**17)
    if whole >= _WHOLE_MAX:
        raise OperationError("ERR increment would produce NaN or Infinity")
    # By way of Decimal: how long an integer Python writes by itself is a setting of each process.
    text = f"{Decimal(whole)}.{rest:017d}".rstrip("0").rstrip(".")
    return (f"-{text}" if number < 0 and scaled else text).encode()


# --- keys ------------------------------------------------------------------------------------


def delete(keys: Keyspace, *names: bytes) -> object:
    return sum([keys.delete(name) for name in names])


def exists(keys: Keyspace, *names: bytes) -> object:
    return sum(keys.record(name) is not None for name in names)


def kind(keys: Keyspace, key: bytes) -> object:
    record = keys.record(key)
    return "none" if record is None else {STRING: "string", HASH: "hash"}[record.kind]


def version(keys: Keyspace, key: bytes) -> object:
    """The entry that wrote the key last; 0: there is none."""
    record = keys.record(key)
    return 0 if record is None else record.version


def expiry(keys: Keyspace, key: bytes) -> object:
    """When the key expires; 0: never; None: it is not there."""
    record = keys.record(key)
    return None if record is None else record.expires


def contents(keys: Keyspace, key: bytes) -> object:
    """All there is at the key: its version, when it expires, and a string's value, or a hash's fields and
    values in turn. None: nothing."""
    record = keys.record(key)
    if record is None:
        return None
    if record.kind == STRING:
        return [record.version, record.expires, record.value]
    found = Hash(keys, key, record)
    if found.count > FIELDS_AT_ONCE:
        raise OperationError(f"ERR a script may have hashes of up to {FIELDS_AT_ONCE} fields")
    return [record.version, record.expires, [each for pair in found.items() for each in pair]]


def expire(keys: Keyspace, key: bytes, moment: int, condition: str) -> object:
    """Have the key expire at `moment`, 0 for never; whether it does now and did not before.

    `condition`: none, or "nx": it never expired; "xx": it did; "gt", "lt": later or earlier than it did;
    "gtxx", "ltxx".
    """
    record = keys.record(key)
    if record is None:
        return 0
    old = record.expires
    if not moment:
        if old:
            keys.expire(key, record, 0)
        return int(old > 0)
    fits = {
        "": True,
        "nx": not old,
        "xx": bool(old),
        "gt": bool(old) and moment > old,
        "lt": not old or moment < old,
        "gtxx": bool(old) and moment > old,
        "ltxx": bool(old) and moment < old,
    }[condition]
    if fits:
        keys.expire(key, record, moment)
    return int(fits)


def sweep(keys: Keyspace, *names: bytes) -> object:
    """Delete those of the keys that have expired by the group's time.

    It may have divided since they were found. Those of the other half may live on there, and their rows may
    still be in the same space.
    """
    mine = keys.parts.keys or KeyRange()
    for name in names:
        if name in mine and keys.record(name) is None:
            keys.delete(name)
    return None


# --- hashes ----------------------------------------------------------------------------------


def set_fields(keys: Keyspace, key: bytes, *pairs: bytes) -> object:
    """Fields and values in turn; how many fields are new."""
    found = keys.hash(key) or keys.new_hash(key)
    new = sum([found.set(field, value) for field, value in zip(pairs[::2], pairs[1::2], strict=True)])
    found.save()
    return new


def set_new_field(keys: Keyspace, key: bytes, field: bytes, value: bytes) -> object:
    found = keys.hash(key)
    if found is not None and found.get(field) is not None:
        return 0
    return set_fields(keys, key, field, value)


def get_field(keys: Keyspace, key: bytes, field: bytes) -> object:
    found = keys.hash(key)
    return None if found is None else found.get(field)


def get_fields(keys: Keyspace, key: bytes, *fields: bytes) -> object:
    found = keys.hash(key)
    values, size = [], 0
    for field in fields:
        value = None if found is None else found.get(field)
        size += len(value or b"")
        if size > RESULT_BYTES_MAX:
            raise ResultTooLarge(READ_TOO_LARGE)
        values.append(value)
    return values


def delete_fields(keys: Keyspace, key: bytes, *fields: bytes) -> object:
    found = keys.hash(key)
    if found is None:
        return 0
    gone = sum([found.remove(field) for field in fields])
    if gone:
        found.save()
    return gone


def count_fields(keys: Keyspace, key: bytes) -> object:
    found = keys.hash(key)
    return 0 if found is None else found.count


def add_to_field(keys: Keyspace, key: bytes, field: bytes, amount: int) -> object:
    found = keys.hash(key)
    value = None if found is None else found.get(field)
    number = 0 if value is None else integer(value)
    if number is None:
        raise OperationError("ERR hash value is not an integer")
    number += amount
    if not INTEGER_MIN <= number <= INTEGER_MAX:
        raise OperationError("ERR increment or decrement would overflow")
    set_fields(keys, key, field, b"%d" % number)
    return number


def get_all(keys: Keyspace, key: bytes) -> object:
    found = keys.hash(key)
    return {} if found is None else dict(found.items())


def scan_fields(keys: Keyspace, key: bytes, start: int, count: int) -> object:
    """Where to go on, 0 for the end; then fields and values."""
    found = keys.hash(key)
    return [0, []] if found is None else list(found.scan(start, count))


READS: Final[dict[str, Operation]] = {
    "get": get,
    "length": length,
    "get_range": get_range,
    "exists": exists,
    "kind": kind,
    "version": version,
    "expiry": expiry,
    "contents": contents,
    "get_field": get_field,
    "get_fields": get_fields,
    "count_fields": count_fields,
    "get_all": get_all,
    "scan_fields": scan_fields,
}
WRITES: Final[dict[str, Operation]] = {
    "put": put,
    "take": take,
    "get_and_expire": get_and_expire,
    "add": add,
    "add_float": add_float,
    "append": append,
    "set_range": set_range,
    "delete": delete,
    "expire": expire,
    "sweep": sweep,
    "set_fields": set_fields,
    "set_new_field": set_new_field,
    "delete_fields": delete_fields,
    "add_to_field": add_to_field,
}
ALL: Final = READS | WRITES
DELETIONS: Final = READS.keys() | {"take", "delete", "expire", "sweep", "delete_fields"}
"""Leave no more data than there was."""


def run(keys: Keyspace, operation: Sequence[Any]) -> object:
    """Raises: OperationError."""
    return ALL[operation[0]](keys, *operation[1:])
