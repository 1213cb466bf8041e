"""The headers that link a redriven message to its dead letter and to the original message."""

from typing import Final

from sprawl.broker.find_message import FoundMessage
from sprawl.client.message import Message
from sprawl.delivery.redrive_topics import is_redrive_topic

LETTER: Final = "redrive-letter"
_ORIGIN: Final = "redrive-origin"
_TOPIC: Final = "redrive-topic"
_COUNT: Final = "redrive-count"
_COUNT_DIGITS_MAX: Final = 9


def copy_headers(letter: Message) -> list[tuple[bytes, bytes]]:
    """Return a dead letter's headers, with ``redrive-*`` in place of ``dead-letter-*``."""
    headers = letter.headers
    count = headers.get(_COUNT, "")[:_COUNT_DIGITS_MAX]
    added = {
        LETTER: letter.id,
        _ORIGIN: headers.get("dead-letter-origin", letter.id),
        _TOPIC: headers.get("dead-letter-topic", letter.topic),
        _COUNT: str(int(count) + 1 if count.isdecimal() else 1),
    }
    encoded = {name.encode(): value.encode(errors="replace") for name, value in added.items()}
    kept = [
        (name, value)
        for name, value in letter.raw_headers
        if name not in encoded and not name.startswith(b"dead-letter-")
    ]
    return [*kept, *encoded.items()]


def origin_of(found: FoundMessage) -> tuple[str, str]:
    """Return a message's id and topic or, if it is a redriven copy, those of the original."""
    if not is_redrive_topic(found.stored["topic"]):
        return found.message_id, found.stored["topic"]
    headers = {name: str(value) for name, value in found.stored["headers"]}
    return headers.get(_ORIGIN, found.message_id), headers.get(_TOPIC, found.stored["topic"])
