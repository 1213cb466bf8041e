"""Convert values of the standard library and Django to the text that they stand for."""

import sys
from collections import UserString
from collections.abc import Mapping
from datetime import date, time, tzinfo
from enum import Enum
from typing import TYPE_CHECKING, Final
from urllib.parse import urlencode

if TYPE_CHECKING:
    from decimal import Decimal
    from ipaddress import IPv4Address, IPv6Address
    from pathlib import PurePath
    from uuid import UUID

    type TextLike = (
        str | Enum | UUID | Decimal | date | time | tzinfo | PurePath | IPv4Address | IPv6Address
    )
    """Text, or a value that is sent as its text, also in filters and in JSON.

    An enum member needs a ``str`` value, as in Django's ``TextChoices``. A date or a time is sent in
    ISO 8601. Django's lazy and safe strings are accepted too. Names of topics, subscriptions and
    headers can be any subclass of ``str``.
    """
else:
    TextLike = str  # Avoids the imports at run time.


# These are not imported: a value can have such a type only if its module is already loaded.
_TEXT_TYPES: Final = (
    ("uuid", "UUID"),
    ("decimal", "Decimal"),
    ("pathlib", "PurePath"),
    ("ipaddress", "IPv4Address"),
    ("ipaddress", "IPv6Address"),
    ("django.utils.functional", "Promise"),
)


def plain_text[T](value: T) -> T | str:
    """Return a ``str`` for a value with a standard text form, and any other value unchanged.

    >>> plain_text(Enum("Kind", {"MAIL": "mail"}, type=str).MAIL), plain_text(date(2030, 1, 2))
    ('mail', '2030-01-02')
    """
    if isinstance(value, str):
        return str.__str__(value)  # str() would return the name of an enum member.
    if value is None or isinstance(value, bytes | int | float):
        return value
    if isinstance(value, Enum) and isinstance(value.value, str):
        return plain_text(value.value)
    if isinstance(value, date | time):
        return value.isoformat()
    loaded = (getattr(sys.modules.get(module), name, ()) for module, name in _TEXT_TYPES)
    if isinstance(value, (tzinfo, UserString, *loaded)):
        return plain_text(str(value))
    return value


def topic_name(topic: object) -> str:
    """Return a topic name as a plain ``str``, or raise ``TypeError``."""
    if not isinstance(topic, str):
        raise TypeError(f"topic must be str, not {type(topic).__name__}")
    return str.__str__(topic)


def encode_query(parameters: Mapping[str, object], safe: str = "") -> str:
    """Encode a URL query, converting its values with ``plain_text``."""
    return urlencode({name: plain_text(value) for name, value in parameters.items()}, safe=safe)
