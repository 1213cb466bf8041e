"""Map between Sprawl's 64-bit topic ids and the UUIDs that Kafka clients see.

A UUID is a constant followed by the topic id. ``native/core/src/edge/kafka/wire.rs`` has the same
mapping for Produce and Fetch.
"""

from typing import Final
from uuid import UUID

from sprawl._native import Engine, topic_id_parse
from sprawl.broker.messages.lookup import existing_topic_name

# Kafka reserves the UUIDs 0 and 1, and its tools cannot take one whose base64 starts with "-".
_TOPIC_UUID_PREFIX: Final = b"Sprawl\x80\x00"


def topic_uuid(topic_id: int | str) -> UUID:
    """Return the UUID of a topic id, which is given as a number or as text."""
    number = topic_id_parse(topic_id) if isinstance(topic_id, str) else topic_id
    if number is None:
        raise ValueError(f"{topic_id!r} is not a topic id")
    return UUID(bytes=_TOPIC_UUID_PREFIX + number.to_bytes(8))


def topic_id_of(uuid: UUID | None) -> int | None:
    """Return the topic id in a UUID, or None if Sprawl did not issue the UUID."""
    if uuid is None or not uuid.bytes.startswith(_TOPIC_UUID_PREFIX):
        return None
    return int.from_bytes(uuid.bytes[8:])


def topic_name_of(engine: Engine, uuid: UUID | None) -> str | None:
    """Return the name of the topic with this UUID, or None if it is unknown or deleted."""
    topic_id = topic_id_of(uuid)
    return None if topic_id is None else existing_topic_name(engine, topic_id)
