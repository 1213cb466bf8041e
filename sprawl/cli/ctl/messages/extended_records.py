"""Publish the records that only a Kafka producer can normally send, so that a topic can be copied.

Such a record has an empty header name, or a key or headers beyond the limits of HTTP publishes. The
client's producer rejects it, so it is sent alone, with ``Prefer: extended-records``.
"""

import time
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import quote

from msgspec import UNSET

from sprawl.client import Client, Outgoing, Receipt
from sprawl.client.backend import encode_batch
from sprawl.client.codec import RepeatedHeaders, headers_of
from sprawl.client.delay import DELAY_HEADER, DELAY_PREFIXES
from sprawl.client.http import Request
from sprawl.client.publish import receipt_of
from sprawl.client.reserved_headers import RESERVED_MAX
from sprawl.client.validation import check_payload, to_bytes
from sprawl.errors import Closed, InvalidRequest, SprawlError, TooLarge
from sprawl.limits import KEY_BYTES_MAX, RECORD_HEADERS_BYTES_MAX, RECORD_HEADERS_COUNT_MAX


def is_extended(message: Outgoing) -> bool:
    """Return whether a line of ``--ndjson`` has a record that the producer would reject."""
    if not isinstance(message.headers, RepeatedHeaders):
        return False
    size = 0
    for name, value in message.headers.pairs:
        if name == DELAY_HEADER and not (value or b"").startswith(DELAY_PREFIXES):
            return True
        size += len(name.encode()) + len(value or b"")
    return (
        size > RECORD_HEADERS_BYTES_MAX
        or len(message.headers.pairs) > RECORD_HEADERS_COUNT_MAX
        or len(to_bytes(message.key or b"", "key")) > KEY_BYTES_MAX
    )


def encode_extended(message: Outgoing) -> bytes:
    """Encode an extended record as a batch. Raises InvalidRequest or TooLarge."""
    assert isinstance(message.headers, RepeatedHeaders)
    own = [(name.encode(), value) for name, value in message.headers.pairs]
    for name, _ in own:
        if len(name) == 1 and name[0] <= RESERVED_MAX:
            raise InvalidRequest(f"header name {name!r} is reserved", code="invalid_header")
    reserved = headers_of(None, message.content_type, message.ttl_s, message.idempotency_key) or []
    key = None if message.key is None else to_bytes(message.key, "key")
    data = None if message.data is None else to_bytes(message.data)
    check_payload(data)
    record = key, data, [*reserved, *own], time.time_ns() // 1_000_000
    return encode_batch([record], is_extended=True)


def is_record_error(error: SprawlError) -> bool:
    """Return whether a node has rejected only this record."""
    return isinstance(error, TooLarge) or error.code == "invalid_batch"


def _interrupted_error() -> SprawlError:
    error = Closed("the command was interrupted before the node responded")
    error.may_be_done = True
    return error


@dataclass(slots=True)
class ExtendedDelivery:
    """The result of one extended record, with the methods of a producer's ``Delivery``."""

    receipt_or_error: Receipt | SprawlError = field(default_factory=_interrupted_error)

    def exception(self) -> SprawlError | None:
        """Return the error, or None on success."""
        return self.receipt_or_error if isinstance(self.receipt_or_error, SprawlError) else None

    def result(self) -> Receipt:
        """Return the receipt or raise the error."""
        if isinstance(self.receipt_or_error, SprawlError):
            raise self.receipt_or_error
        return self.receipt_or_error


class ExtendedPublisher:
    """Publishes extended records to one topic, one at a time."""

    def __init__(self, client: Client, topic: str, durability: str | None) -> None:
        self._publisher: Final = client._publisher  # noqa: SLF001
        self._topic: Final = topic
        self._headers: Final = (
            ("Content-Type", "application/x-sprawl-batch"),
            ("Prefer", "extended-records"),
            *([] if durability is None else [("Sprawl-Durability", durability)]),
        )
        self._fatal_error: SprawlError | None = None

    async def publish(self, message: Outgoing) -> Receipt | SprawlError:
        """Return the receipt or the error. After an error that stops the command, send no more."""
        if self._fatal_error is not None:
            return self._fatal_error
        try:
            return await self._send(message)
        except SprawlError as error:
            if not is_record_error(error) and error.code != "idempotency_conflict":
                self._fatal_error = error
            return error

    async def _send(self, message: Outgoing) -> Receipt:
        publisher, topic = self._publisher, self._topic
        message = publisher.prepare(
            message.data,
            UNSET,
            message.key,
            message.headers,
            message.content_type,
            message.ttl_s,
            delay_s=None,
            at=None,
            idempotency_key=message.idempotency_key
            or publisher.caller.state.next_idempotency_key(),
            tombstone=message.tombstone,
        )
        count = await publisher.partitions.count(topic)
        partition = publisher.choose_partition(topic, message, count)
        target = f"/v1/topics/{quote(topic, safe='')}/messages?partition={partition}"
        request = Request("POST", target, self._headers, encode_extended(message), is_publish=True)
        leader = publisher.caller.pool_for(topic, partition)
        return receipt_of(await publisher.caller.call(request, to=leader), topic)
