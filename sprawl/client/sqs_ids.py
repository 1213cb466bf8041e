"""Decode the ``MessageId`` that the SQS gateway gives a message.

The format is that of ``MessageId::to_uuid`` in ``native/formats/src/ids.rs``.
"""

import re
from typing import Final

from xxhash import xxh3_64_intdigest

from sprawl.client.pure.cursor import topic_id_text

_UUID: Final = re.compile(
    r"([0-9a-f]{8})-([0-9a-f]{4})-8([0-9a-f]{3})-([89ab][0-9a-f]{3})-([0-9a-f]{12})",
    re.IGNORECASE | re.ASCII,
)


def broker_id_of(message_id: str) -> str | None:
    """Return the broker id in an SQS ``MessageId``, or None for any other text."""
    if (match := _UUID.fullmatch(message_id)) is None:
        return None
    high, low = int(match[1] + match[2] + match[3], 16), int(match[4] + match[5], 16)
    masked_topic_id = high << 4 | low >> 58 & 0xF
    fields, checksum = divmod(low % 2**58, 2**6)
    if checksum != _hash(masked_topic_id) % 2**6:
        return None
    partition, offset = divmod(fields >> 4, 2**38)
    return f"{topic_id_text(masked_topic_id ^ _hash(fields))}-{partition}-{offset}"


def _hash(number: int) -> int:
    return xxh3_64_intdigest(number.to_bytes(8, "little"))
