"""Parse and format the counts, sizes and durations of settings and command-line options.

Each parser raises ValueError with a predicate such as "is not a size". The caller prefixes the
value and its source.
"""

import re
from contextlib import suppress
from fractions import Fraction
from typing import Final

# YAML tools such as Helm write large numbers with an exponent.
_NUMBER: Final = r"(?:[0-9]{1,30}(?:\.[0-9]{0,30})?|\.[0-9]{1,30})(?:[eE][+-]?[0-9]{1,2})?"
_QUANTITY: Final = re.compile(rf"({_NUMBER})\s*([A-Za-zµμ]+)\s*")

_BYTES_PER_UNIT: Final = dict.fromkeys(("b", "byte", "bytes"), 1) | {
    prefix + suffix: base**power
    for power, prefix in enumerate("kmgtp", 1)
    for suffix, base in (("", 1000), ("b", 1000), ("i", 1024), ("ib", 1024))
}
_NANOSECONDS_PER_UNIT: Final = {
    name: nanoseconds
    for names, nanoseconds in (
        ("ns", 1),
        ("us µs μs", 10**3),
        ("ms msec millisecond milliseconds", 10**6),
        ("s sec secs second seconds", 10**9),
        ("m min mins minute minutes", 60 * 10**9),
        ("h hr hrs hour hours", 3_600 * 10**9),
        ("d day days", 86_400 * 10**9),
        ("w week weeks", 604_800 * 10**9),
    )
    for name in names.split()
}


def parse_integer(text: str) -> int:
    """Parse ``1000``, ``1_000``, ``1e3`` or ``0x3e8``. ``1,000`` and ``1.000`` are ambiguous."""
    for base in (10, 0):
        with suppress(ValueError):
            return int(text, base)
    if "e" in text.lower() and re.fullmatch(_NUMBER, text) and Fraction(text).denominator == 1:
        return int(Fraction(text))
    raise ValueError("is not a whole number")


def parse_bytes(text: str) -> int:
    """Parse a size. ``MB`` and ``M`` are powers of 1000; ``MiB`` and ``Mi`` are powers of 1024."""
    with suppress(ValueError):
        return parse_integer(text)
    match = _QUANTITY.fullmatch(text)
    if match is None or match[2].lower() not in _BYTES_PER_UNIT:
        raise ValueError("is not a size such as 4096, 100MB or 1.5GiB")
    size = Fraction(match[1]) * _BYTES_PER_UNIT[match[2].lower()]
    if 0 < size < 1:
        # Rounding down would give 0, which usually means "unlimited".
        raise ValueError("is less than one byte")
    return int(size)


def parse_seconds(text: str) -> float:
    """Parse a duration, where a bare number is in seconds. Whole seconds are returned as an int."""
    nanoseconds = parse_nanoseconds(f"{text}s" if re.fullmatch(f"[+-]?{_NUMBER}", text) else text)
    return nanoseconds / 10**9 if nanoseconds % 10**9 else nanoseconds // 10**9


def parse_nanoseconds(text: str) -> int:
    """Parse a duration with units, such as ``300ms``, ``1h30m`` or ``7 days``."""
    sign, body = (-1, text[1:]) if text.startswith("-") else (1, text.removeprefix("+"))
    total = position = 0
    while (match := _QUANTITY.match(body, position)) and match[2].lower() in _NANOSECONDS_PER_UNIT:
        if match[2] == "M" and position == 0:
            raise ValueError("is ambiguous: use m for minutes, or d (days) instead of months")
        total += int(Fraction(match[1]) * _NANOSECONDS_PER_UNIT[match[2].lower()])
        position = match.end()
    if not body or position < len(body):
        raise ValueError("is not a duration such as 300ms, 45s, 1h30m or 7d")
    return sign * total


def approximate_duration(seconds: float) -> str:
    """Round an estimated duration to one unit.

    >>> approximate_duration(90), approximate_duration(20_000)
    ('90 s', '6 h')
    """
    for unit, size in (("days", 86_400), ("h", 3_600), ("min", 60)):
        if seconds >= 3 * size:
            return f"{seconds / size:.0f} {unit}"
    return f"{seconds:.0f} s"


def format_seconds(seconds: float) -> str:
    """Format a duration in the units that ``parse_seconds`` accepts.

    >>> format_seconds(90_000), format_seconds(7), format_seconds(0.5)
    ('1d1h', '7s', '0.5s')
    """
    if seconds < 60:
        return f"{seconds:g}s"
    parts, rest = [], round(seconds)
    for unit, size in (("d", 86_400), ("h", 3_600), ("m", 60), ("s", 1)):
        count, rest = divmod(rest, size)
        if count:
            parts.append(f"{count}{unit}")
    return "".join(parts)


def format_bytes(size: float) -> str:
    """Format a size to four digits, in the units that ``parse_bytes`` accepts.

    >>> format_bytes(1_536), format_bytes(10)
    ('1.5KiB', '10 bytes')
    """
    for unit, power in (("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10)):
        if size >= 2**power:
            return f"{size / 2**power:.4g}{unit}"
    return "1 byte" if size == 1 else f"{size:g} bytes"
