"""Collect messages for any topics, and publish all or none of them in one request."""

from base64 import b64encode
from collections.abc import Mapping
from contextlib import nullcontext
from datetime import datetime
from types import TracebackType
from typing import TYPE_CHECKING, Final, Self, cast

from msgspec import UNSET

from sprawl import limits
from sprawl.client._values import TextLike, plain_text, topic_name
from sprawl.client.codec import RepeatedHeaders, headers_of
from sprawl.client.delay import DELAY_HEADER
from sprawl.client.durations import Seconds, WholeSeconds
from sprawl.client.http import Request
from sprawl.client.message import Outgoing, Receipt
from sprawl.client.publish import transaction_receipts
from sprawl.client.publisher import Publisher
from sprawl.client.tracing import Tracing
from sprawl.client.validation import check_payload, encode_json, to_bytes
from sprawl.errors import Closed, InvalidRequest, TooLarge

if TYPE_CHECKING:
    # It imports uvloop, which would slow down the start of sprawlctl.
    from sprawl.client.background import BackgroundLoop

_BODY_TEMPLATE: Final = b'{"messages":[%b]}'


class _TransactionBuffer:
    """The part of a transaction that needs no event loop."""

    def __init__(
        self, publisher: Publisher, tracing: Tracing, idempotency_key: TextLike | None
    ) -> None:
        key = cast("str | None", plain_text(idempotency_key))
        if key is not None:
            _check_idempotency_key(key)
        self._publisher = publisher
        self._spans = tracing.spans
        self._idempotency_key = key
        self._messages: list[bytes] = []
        self._topics: set[str] = set()
        self._headers: list[Mapping[str, TextLike | bytes] | None] = []
        self._size = len(_BODY_TEMPLATE)
        self._has_ended = False
        self.receipts: list[Receipt] = []

    def publish(
        self,
        topic: str,
        data: bytes | str | None = None,
        *,
        json: object = UNSET,
        key: bytes | TextLike | None = None,
        headers: Mapping[str, TextLike | bytes] | None = None,
        content_type: str | None = None,
        ttl_s: WholeSeconds | None = None,
        delay_s: Seconds | None = None,
        at: datetime | str | None = None,
        partition: int | None = None,
        tombstone: bool = False,
    ) -> None:
        """Add a message to the transaction. It is sent when the ``with`` block ends.

        The arguments are those of ``Client.publish``, except that header values must be UTF-8.

        Raises:
            TypeError: An argument has an unsupported type, or both ``data`` and ``json`` are set.
            InvalidRequest: An argument is invalid.
            TooLarge: The message, or the transaction with it, exceeds a size limit.
            Closed: The transaction has ended.
        """
        self._require_open()
        topic = topic_name(topic)
        if self._spans is not None:
            headers = self._spans.create(topic, headers, self._idempotency_key)
        message = self._publisher.prepare(
            data, json, key, headers, content_type, ttl_s, delay_s, at, None, tombstone
        )
        encoded = encode_message(topic, partition, message)
        size = self._size + len(encoded) + 1
        if size > limits.BODY_BYTES_MAX or len(self._messages) >= limits.BATCH_RECORDS_MAX:
            raise TooLarge(
                f"a transaction holds at most {limits.BATCH_RECORDS_MAX} messages in "
                f"{limits.BODY_BYTES_MAX} bytes; this one would have {len(self._messages) + 1} "
                f"in {size}"
            )
        self._size = size
        self._messages.append(encoded)
        self._topics.add(topic)
        self._headers.append(headers)

    def _require_open(self) -> None:
        if self._has_ended:
            raise Closed("the transaction has ended; start another with client.transaction()")

    async def _commit(self) -> None:
        caller = self._publisher.caller
        key = self._idempotency_key or caller.state.next_idempotency_key()
        headers = (("Content-Type", "application/json"), ("Idempotency-Key", key))
        body = _BODY_TEMPLATE % b",".join(self._messages)
        spans = self._spans
        with (
            nullcontext() if spans is None else spans.send_transaction(self._topics, self._headers)
        ):
            response = await caller.call_alone(
                Request(
                    "POST", "/v1/transactions", headers, body, is_idempotent=True, is_publish=True
                )
            )
        self.receipts = transaction_receipts(response)


class Transaction(_TransactionBuffer):
    """Messages that are stored together or not at all, returned by ``Client.transaction``.

    Attributes:
        receipts: One receipt per message, in order, once the transaction has committed.
    """

    async def __aenter__(self) -> Self:
        self._require_open()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._has_ended = True
        if error is None and self._messages:
            await self._commit()


class BlockingTransaction(_TransactionBuffer):
    """The blocking form of ``Transaction``. Use it from one thread."""

    def __init__(
        self,
        loop: "BackgroundLoop",
        publisher: Publisher,
        tracing: Tracing,
        idempotency_key: TextLike | None,
    ) -> None:
        super().__init__(publisher, tracing, idempotency_key)
        self._loop = loop

    def __enter__(self) -> Self:
        self._require_open()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._has_ended = True
        if error is None and self._messages:
            self._loop.call(self._commit())


def _check_idempotency_key(key: str) -> None:
    headers_of(None, None, None, key)
    if not (key.isascii() and key.isprintable() and key == key.strip()):
        raise InvalidRequest(
            f"idempotency key {key!r} must be printable ASCII without surrounding spaces",
            code="invalid_parameter",
        )


def encode_message(topic: str, partition: int | None, message: Outgoing) -> bytes:
    """Validate a prepared message and encode it as an element of ``messages``."""
    headers_of(message.headers, message.content_type, message.ttl_s, None)
    fields: dict[str, object] = {
        "topic": topic,
        "partition": partition,
        "content_type": message.content_type,
        "ttl_s": message.ttl_s,
        **_header_fields(message.headers or {}),
    }
    if message.data is None:
        fields["tombstone"] = True
    else:
        check_payload(data := to_bytes(message.data))
        fields |= _text_or_base64(data, "payload", "base64")
    if message.key is not None:
        fields |= _text_or_base64(to_bytes(message.key), "key", "key_base64")
    return encode_json({name: value for name, value in fields.items() if value is not None})


def _text_or_base64(data: bytes, text_field: str, binary_field: str) -> dict[str, str]:
    try:
        # JSON needs six bytes for a control character, so zeroed data is shorter in base64.
        if b"\0" not in data:
            return {text_field: data.decode()}
    except UnicodeDecodeError:
        pass
    return {binary_field: b64encode(data).decode()}


def _header_fields(headers: Mapping[str, TextLike | bytes]) -> dict[str, object]:
    """Return ``headers``, and ``delay_s`` or ``at`` in place of the delay header."""
    if isinstance(headers, RepeatedHeaders):
        raise InvalidRequest(
            "a message in a transaction cannot have repeated or null headers", code="invalid_header"
        )
    texts = {}
    for name, value in headers.items():
        try:
            texts[plain_text(name)] = to_bytes(value).decode()
        except UnicodeDecodeError:
            raise InvalidRequest(
                f"header {name!r} must be UTF-8 in a transaction", code="invalid_header"
            ) from None
    kind, _, delay = texts.pop(DELAY_HEADER, "").partition("=")
    return {
        "headers": texts or None,
        "delay_s": float(delay) if kind == "sprawl-delay" else None,
        "at": delay if kind == "sprawl-at" else None,
    }
