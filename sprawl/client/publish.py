"""Build publish requests and parse their receipts.

If HTTP headers cannot carry a message's metadata unchanged (for example a non-ASCII key or an
uppercase header name), the message is sent as a record batch of one.
"""

import re
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Final
from urllib.parse import quote

import msgspec

from sprawl.client import backend
from sprawl.client._values import TextLike, plain_text
from sprawl.client.codec import RepeatedHeaders, headers_of
from sprawl.client.delay import DELAY_HEADER, with_delay
from sprawl.client.http import Request, Response
from sprawl.client.message import Outgoing, Receipt, milliseconds
from sprawl.client.placed import placed_of
from sprawl.client.replacement import RequestHeaders
from sprawl.client.validation import check_payload, encode_payload, to_bytes
from sprawl.errors import BadAnswer, SprawlError, error_for
from sprawl.util.decoding import prepared

_HEADER_NAME_REGEX: Final = re.compile(r"[a-z0-9!#$%&'*+.^_`|~-]+")
_HEADER_VALUE_REGEX: Final = re.compile(rb"[\x21-\x7e](?:[\x20-\x7e]*[\x21-\x7e])?")


def publish_request(
    topic: str,
    message: Outgoing,
    *,
    durability: str | None,
    partition: int | None,
    if_match: int | None,
    use_reserve: bool = False,
    replacement: RequestHeaders = (),
    continues: str | None = None,
) -> Request:
    """Validate ``message``, which must have an idempotency key, and build its request.

    Pass ``partition`` if ``fits_headers`` is false, because nodes do not route batches by key.
    A message without data is a tombstone.
    """
    assert message.idempotency_key is not None
    data = b"" if message.data is None else to_bytes(message.data)
    key = None if message.key is None else to_bytes(message.key, "key")
    check_payload(data)
    record_headers = headers_of(
        message.headers, message.content_type, message.ttl_s, message.idempotency_key
    )
    headers = option_headers(durability, partition, if_match, use_reserve, replacement, continues)
    target = f"/v1/topics/{quote(topic, safe='')}/messages"
    if not fits_headers(message):
        headers.append(("Content-Type", "application/x-sprawl-batch"))
        now_ms = time.time_ns() // 1_000_000
        record = (key, None if message.data is None else data, record_headers, now_ms)
        return Request(
            "POST", target, tuple(headers), backend.encode_batch([record]), is_publish=True
        )
    if message.data is None:
        target += "?tombstone=true"
    if message.content_type is not None:
        headers.append(("Content-Type", message.content_type))
    if message.key is not None:
        headers.append(("Sprawl-Key", _to_text(message.key)))
    if message.ttl_s:
        headers.append(("Sprawl-TTL", str(message.ttl_s)))
    headers.append(("Idempotency-Key", _to_text(message.idempotency_key)))
    for name, value in (message.headers or {}).items():
        if name == DELAY_HEADER:
            field, _, text = _to_text(value).partition("=")
            headers.append((field, text))
        else:
            headers.append(("Sprawl-Header-" + name, _to_text(value)))
    return Request("POST", target, tuple(headers), data, is_publish=True)


def option_headers(
    durability: str | None,
    partition: int | None,
    if_match: int | None,
    use_reserve: bool,
    replacement: RequestHeaders,
    continues: str | None,
) -> list[tuple[str, str]]:
    """Return the request headers for the options of a publish."""
    headers = list(replacement)
    if durability is not None:
        headers.append(("Sprawl-Durability", plain_text(durability)))
    if partition is not None:
        headers.append(("Sprawl-Partition", str(partition)))
    if if_match is not None:
        headers.append(("If-Match", f'"{if_match}"'))
    preferences = ["use-reserve"] if use_reserve else []
    if continues is not None:
        preferences.append("continues=" + quote(continues, safe=""))
    if preferences:
        headers.append(("Prefer", ", ".join(preferences)))
    return headers


def _to_text(value: TextLike | bytes) -> str:
    return value if type(value) is str else to_bytes(value).decode("ascii")


def fits_headers(message: Outgoing) -> bool:
    """Return whether HTTP headers can carry the message's metadata unchanged."""
    if isinstance(message.headers, RepeatedHeaders):
        return False
    values = [
        to_bytes(value, name)
        for name, value in (
            ("key", message.key),
            ("idempotency_key", message.idempotency_key),
            ("content_type", message.content_type),
        )
        if value is not None
    ]
    if message.headers:
        values += [
            to_bytes(value, "header value")
            for value in message.headers.values()
            if value is not None
        ]
    return (
        not (message.content_type or "").lower().startswith(_BATCH_CONTENT_TYPES)
        and all(map(_HEADER_VALUE_REGEX.fullmatch, values))
        and all(
            _HEADER_NAME_REGEX.fullmatch(str(plain_text(name)))
            for name in message.headers or ()
            if name != DELAY_HEADER
        )
    )


# Content types that make a node parse the request body as several messages.
_BATCH_CONTENT_TYPES: Final = (
    "application/vnd.sprawl.messages+json",
    "application/x-ndjson",
    "application/x-sprawl-batch",
)


class _Durability(msgspec.Struct, frozen=True):
    reached: str
    replicas: int = 1
    fsynced: int = 0


class _Receipt(msgspec.Struct, frozen=True):
    id: str
    partition: int
    offset: int
    timestamp: str
    durability: _Durability
    topic: str = ""

    def convert(self, topic: str, response: Response, key: str | None = None) -> Receipt:
        """Return the public form. Raises ValueError for a malformed timestamp."""
        return Receipt(
            id=self.id,
            topic=topic,
            partition=self.partition,
            offset=self.offset,
            timestamp_ms=milliseconds(self.timestamp),
            reached=self.durability.reached,
            replicas_count=self.durability.replicas,
            fsynced_count=self.durability.fsynced,
            is_duplicate=response.headers.get("sprawl-duplicate") == "true",
            idempotency_key=key,
        )


class _TransactionResults(msgspec.Struct, frozen=True):
    results: list[_Receipt]


_RECEIPT_DECODER = msgspec.json.Decoder(_Receipt)


def receipt_of(response: Response, topic: str, idempotency_key: TextLike | None = None) -> Receipt:
    """Parse the response to a single publish, sent either as a raw body or as a batch."""
    key = None if idempotency_key is None else str(idempotency_key)
    try:
        return _RECEIPT_DECODER.decode(response.body).convert(topic, response, key)
    except msgspec.DecodeError, ValueError:
        return placed_of(response).receipt(topic, 0, key)


def transaction_receipts(response: Response) -> list[Receipt]:
    """Parse the response to a committed transaction."""
    try:
        results = msgspec.json.decode(response.body, type=prepared(_TransactionResults)).results
        return [result.convert(result.topic, response) for result in results]
    except (msgspec.DecodeError, ValueError) as error:
        raise BadAnswer(f"the response to a transaction is invalid: {error}") from error


def prepare_batch(messages: Iterable[bytes | str | Outgoing]) -> list[Outgoing]:
    """Check every message's types, so that a ``TypeError`` never leaves a batch half published."""
    if isinstance(messages, str | bytes | bytearray | memoryview | Mapping | Outgoing):
        raise TypeError(
            f"messages must be a list of messages, not {type(messages).__name__}; "
            "use publish() for a single message"
        )
    return [_prepare(m) if isinstance(m, Outgoing) else _wrap_payload(m) for m in messages]


def _wrap_payload(data: object) -> Outgoing:
    try:
        return Outgoing(data=to_bytes(data, "payload"))
    except TypeError as error:
        raise TypeError(f"{error}; use Outgoing(json=...) to send a value as JSON") from None


def _prepare(message: Outgoing) -> Outgoing:
    with suppress(SprawlError):  # Reported later, as the result of this message alone.
        headers = with_delay(message.headers, message.delay_s, message.at)
        headers_of(headers, message.content_type, message.ttl_s, message.idempotency_key)
    key = None if message.key is None else to_bytes(message.key, "key")
    data, content_type = encode_payload(
        message.data, message.json, message.content_type, message.tombstone
    )
    return msgspec.structs.replace(
        message, data=data, json=msgspec.UNSET, key=key, content_type=content_type
    )


async def batch_receipts(deliveries: Sequence[backend.Delivery | SprawlError]) -> list[Receipt]:
    """Return all receipts, or raise the first error with every result in ``members``."""
    results: list[Receipt | SprawlError] = []
    for delivery in deliveries:
        try:
            results.append(delivery if isinstance(delivery, SprawlError) else await delivery)
        except SprawlError as error:
            results.append(error)
    first = next((result for result in results if isinstance(result, SprawlError)), None)
    if first is not None:
        failure = error_for(
            first.code,
            first.detail,
            first.location,
            retry_after_s=first.retry_after_s,
            members={**first.members, "results": results},
        )
        failure.may_be_done = first.may_be_done
        raise failure from first
    return [result for result in results if isinstance(result, Receipt)]
