"""The headers that link a dead letter to its message, and a redriven copy to both.

The broker replaces headers that have these exact names, and keeps all others. The limits of HTTP
publishes do not apply to these copies; see ``native/core/src/batch/dead_letters.rs``.
"""

from typing import Final

from sprawl.broker.dead_letters.loop_detection import DeadLetterPath
from sprawl.broker.messages.lookup import FoundMessage
from sprawl.broker.messages.publish import Header
from sprawl.client.message import Message
from sprawl.delivery.state.redrive_topics import is_redrive_topic
from sprawl.limits import TOPIC_BYTES_MAX

DEAD_LETTER_ID_HEADER: Final = "redrive-letter"
_ORIGIN_HEADER: Final = "redrive-origin"
_TOPIC_HEADER: Final = "redrive-topic"
_REDRIVE_COUNT_HEADER: Final = "redrive-count"
_COUNT_DIGITS_MAX: Final = 9
_DEAD_LETTER_HEADER_NAMES: Final = frozenset(
    b"dead-letter-" + name
    for name in b"cause reason attempts origin topic subscription path root".split()
)


def dead_letter_headers(
    found: FoundMessage,
    path: DeadLetterPath,
    *,
    cause: str,
    reason: str,
    attempts: int,
    subscription: str,
) -> list[Header]:
    """Return a message's headers, without its delay, and the ``dead-letter-*`` headers."""
    origin, topic = origin_of(found)
    nulls = set(found.stored.get("null_headers", ()))
    stored = [
        (as_bytes(name), None if at in nulls else as_bytes(value))
        for at, (name, value) in enumerate(found.stored["headers"])
    ]
    return [
        *(header for header in stored if header[0] not in _DEAD_LETTER_HEADER_NAMES),
        (b"dead-letter-cause", cause.encode()),
        *([(b"dead-letter-reason", reason.encode())] if reason else []),
        (b"dead-letter-attempts", b"%d" % attempts),
        (b"dead-letter-origin", origin.encode()),
        (b"dead-letter-topic", topic.encode()),
        (b"dead-letter-subscription", subscription.encode()),
        *path.headers(),
    ]


def redriven_copy_headers(letter: Message) -> list[Header]:
    """Return a dead letter's headers, with ``redrive-*`` in place of ``dead-letter-*``."""
    headers = letter.headers
    count = headers.get(_REDRIVE_COUNT_HEADER, "")[:_COUNT_DIGITS_MAX]
    # Any publisher to the dead-letter topic can set these headers, so their length is capped.
    added = {
        DEAD_LETTER_ID_HEADER: letter.id,
        _ORIGIN_HEADER: headers.get("dead-letter-origin", letter.id)[:TOPIC_BYTES_MAX],
        _TOPIC_HEADER: headers.get("dead-letter-topic", letter.topic)[:TOPIC_BYTES_MAX],
        _REDRIVE_COUNT_HEADER: str(int(count) + 1 if count.isdecimal() else 1),
    }
    encoded = {name.encode(): value.encode(errors="replace") for name, value in added.items()}
    replaced = _DEAD_LETTER_HEADER_NAMES | encoded.keys()
    return [*(one for one in letter.header_list if one[0] not in replaced), *encoded.items()]


def origin_of(found: FoundMessage) -> tuple[str, str]:
    """Return a message's id and topic or, if it is a redriven copy, those of the original."""
    if not is_redrive_topic(found.stored["topic"]):
        return found.message_id, found.stored["topic"]
    headers = {name: str(value) for name, value in found.stored["headers"]}
    return headers.get(_ORIGIN_HEADER, found.message_id), headers.get(
        _TOPIC_HEADER, found.stored["topic"]
    )


def as_bytes(value: str | bytes) -> bytes:
    """Return the stored bytes of a key, header name or header value."""
    return value.encode() if isinstance(value, str) else value
