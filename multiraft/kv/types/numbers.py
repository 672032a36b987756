"""Numbers stored as text, and Redis' arithmetic on them.

Redis adds fractions as x86 long doubles, which have 64 bits of precision. They are emulated with integers
here, so that no replica's processor or C library affects the result.
"""

from __future__ import annotations

import re
from decimal import Decimal
from fractions import Fraction
from typing import Final

from multiraft.ranges import Refused

NOT_AN_INTEGER: Final = "ERR value is not an integer or out of range"
NOT_A_FLOAT: Final = "ERR value is not a valid float"
INTEGER_MIN, INTEGER_MAX = -(1 << 63), (1 << 63) - 1

INFINITE: Final = re.compile(rb"[+-]?inf(inity)?", re.IGNORECASE)
_INTEGER: Final = re.compile(rb"0|-?[1-9][0-9]{0,18}")
_FLOAT: Final = re.compile(rb"[+-]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][+-]?[0-9]{1,4})?")
_NOT_FINITE: Final = Refused("ERR increment would produce NaN or Infinity")
_PRECISION: Final = 64
_WHOLE_MAX: Final = 10**4300


def integer(text: bytes) -> int | None:
    """Parse a signed 64-bit integer in canonical form: no plus sign, leading zeros or spaces."""
    if not _INTEGER.fullmatch(text):
        return None
    number = int(text)
    return number if INTEGER_MIN <= number <= INTEGER_MAX else None


def integer_sum(stored: bytes | None, amount: int, invalid: str = NOT_AN_INTEGER) -> int | Refused:
    number = 0 if stored is None else integer(stored)
    if number is None:
        return Refused(invalid)
    if not INTEGER_MIN <= number + amount <= INTEGER_MAX:
        return Refused("ERR increment or decrement would overflow")
    return number + amount


def is_float(text: bytes) -> bool:
    return len(text) <= 300 and _FLOAT.fullmatch(text) is not None


def float_sum(stored: bytes | None, amount: bytes, invalid: str = NOT_A_FLOAT) -> bytes | Refused:
    """Return the sum with up to 17 decimal places."""
    finite = [text for text in (b"0" if stored is None else stored, amount) if not INFINITE.fullmatch(text)]
    if not all(map(is_float, finite)):
        return Refused(invalid)
    if len(finite) < 2:
        return _NOT_FINITE
    first, second = (_rounded(Fraction(text.decode())) for text in finite)
    total = _rounded(first + second)
    scaled = round(abs(total) * 10**17)
    whole, rest = divmod(scaled, 10**17)
    if whole >= _WHOLE_MAX:
        return _NOT_FINITE
    # Decimal avoids the per-process limit on the digits of a formatted int.
    text = f"{Decimal(whole)}.{rest:017d}".rstrip("0").rstrip(".")
    return (f"-{text}" if total < 0 and scaled else text).encode()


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
