"""An HTTP transaction between its validation and its response."""

import asyncio
import hashlib
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import datetime
from typing import Final, NamedTuple

from msgspec import msgpack

from sprawl._native import may_be_generated_key, topic_id_parse
from sprawl.broker.operations.requests.base import Caller
from sprawl.broker.operations.requests.topics import TopicDescription
from sprawl.broker.operations.requests.transactions import BatchReceipt
from sprawl.broker.transactions.receipts import (
    MessageReceipt,
    RequestReceipts,
    TransactionResult,
    base_offsets,
)
from sprawl.delivery.transactions.records import HTTP_ID_PREFIX
from sprawl.errors import Conflict
from sprawl.system.clock import SECOND_NS
from sprawl.util.decoding import prepared

# A client needs some time for a retry, however short the window of the topics is.
_WINDOW_S_MIN: Final = 30
# Without a window, a key is remembered for this long, as that of a publish is.
_RESEND_WINDOW_S: Final = 120
# A resend may take this much longer to arrive than its first attempt.
_RESEND_SLACK_S: Final = 1
_RESEND_PREFERENCE: Final = re.compile(r"(?:^|,)\s*resend=([0-9]{1,9})\s*(?:,|$)")
# The Python objects that describe one message.
_MESSAGE_OVERHEAD_BYTES: Final = 512


class Message(NamedTuple):
    """A valid message. ``text`` is its JSON, and ``content_hash`` what must match in a retry."""

    topic: str
    partition: int | None
    key: bytes | None
    content_hash: int
    text: bytes
    full_hash: int = 0
    """The content hash with trace headers, which the receipts of releases before 0.6.0 have."""


class TransactionRequest:
    """The messages of one request, and the future for its result.

    The request is finished exactly once, also if its caller has cancelled ``result``.
    ``on_finished`` then receives its ``memory_bytes``.
    """

    __slots__ = (
        "_is_key_generated",
        "_on_finished",
        "address",
        "first_attempt_ns",
        "is_resend_only",
        "key_id",
        "memory_bytes",
        "messages",
        "owner",
        "principal",
        "received_s",
        "replaced_reservations",
        "result",
        "size_bytes",
        "topics",
        "window_s",
    )

    def __init__(
        self,
        messages: Sequence[Message],
        size_bytes: int,
        idempotency_key: str | None,
        caller: Caller,
        on_finished: Callable[[int], None],
    ) -> None:
        self.messages: Final = messages
        self.size_bytes: Final = size_bytes
        self.memory_bytes: Final = size_bytes + _MESSAGE_OVERHEAD_BYTES * len(messages)
        self.principal: Final = caller.principal
        self.owner: Final = "" if caller.principal is None else caller.principal.name
        self.address: Final = caller.address
        self.key_id: Final = "" if idempotency_key is None else _key_id(self.owner, idempotency_key)
        """Identifies the credential's idempotency key, and selects its slot. Empty without one."""
        self._is_key_generated: Final = _is_generated(idempotency_key or "")
        self.topics: Mapping[str, TopicDescription] = {}
        self.window_s = 0
        """How long the key is remembered. 0 means that the request is not deduplicated."""
        self.is_resend_only = False
        """Whether the topics have no deduplication window, so that the key may be reused."""
        self.first_attempt_ns: int | None = None
        """The earliest time of the first attempt, if the request is marked as a resend."""
        self.replaced_reservations: tuple[int, ...] = ()
        """The producer ids of transactions that have reserved the key, but cannot commit it."""
        self.received_s: Final = time.monotonic()
        self.result: Final[asyncio.Future[TransactionResult]] = asyncio.Future()
        self._on_finished: Final = on_finished

    def set_topics(self, topics: Mapping[str, TopicDescription]) -> None:
        """Set the topics of all messages, whose longest window applies to the key."""
        self.topics = topics
        if self.key_id:
            window_s = max([topic.config["dedup_window_s"] for topic in topics.values()])
            self.window_s = max(_WINDOW_S_MIN, window_s) if window_s else _RESEND_WINDOW_S
            self.is_resend_only = not window_s

    def apply_preferences(self, prefer: str, now_ns: int) -> None:
        """Mark the request as a resend if its ``Prefer`` header has ``resend=N``."""
        if found := _RESEND_PREFERENCE.search(prefer):
            self.first_attempt_ns = now_ns - (max(int(found[1]), 1) + _RESEND_SLACK_S) * SECOND_NS

    def reuses_key(self, encoded: bytes) -> bool:
        """Return whether the key's ``RequestReceipts`` are another call's, and do not prevent this one."""
        if not self.is_resend_only:
            return False
        return not self.is_resend_of(msgpack.decode(encoded, type=prepared(RequestReceipts)))

    def is_resend_of(self, stored: RequestReceipts) -> bool:
        """Return whether this is a client's automatic resend of the request with these receipts."""
        if not self._has_messages_of(stored):
            return False
        if self._is_key_generated:
            return True
        stored_s = max(datetime.fromisoformat(one.timestamp).timestamp() for one in stored.batches)
        return self.first_attempt_ns is not None and stored_s * SECOND_NS >= self.first_attempt_ns

    def may_replace(self, encoded: bytes) -> bool:
        """Return whether another call's ``RequestReceipts`` are only of topics without a window."""
        stored = msgpack.decode(encoded, type=prepared(RequestReceipts))
        topic_ids = {topic_id_parse(one.topic_id) for one in self.topics.values()}
        return topic_ids.issuperset(one.topic_id for one in stored.batches)

    def _has_messages_of(self, stored: RequestReceipts) -> bool:
        return stored.fingerprint in {self.fingerprint(), self.fingerprint(includes_tracing=True)}

    def fingerprint(self, *, includes_tracing: bool = False) -> bytes:
        """Return a digest that is equal for a transaction and its retry."""
        identities = [
            (one.topic, one.partition, one.full_hash if includes_tracing else one.content_hash)
            for one in self.messages
        ]
        return hashlib.sha256(msgpack.encode(identities)).digest()[:16]

    def succeed(
        self,
        batches: Sequence[BatchReceipt],
        batch_numbers: Sequence[int],
        next_offsets: list[int] | dict[int, int],
        *,
        is_duplicate: bool = False,
    ) -> None:
        """Finish with receipts, and advance each batch's ``next_offsets`` past these messages."""
        receipts = []
        for message, number in zip(self.messages, batch_numbers, strict=True):
            receipts.append(MessageReceipt(message.topic, next_offsets[number], batches[number]))
            next_offsets[number] += 1
        self._on_finished(self.memory_bytes)
        if not self.result.done():
            self.result.set_result(TransactionResult(receipts, is_duplicate))

    def replay(self, encoded: bytes) -> None:
        """Finish with an earlier attempt's ``RequestReceipts``, or fail if it had other messages."""
        stored = msgpack.decode(encoded, type=prepared(RequestReceipts))
        if self._has_messages_of(stored):
            offsets = base_offsets(stored.batches)
            self.succeed(stored.batches, stored.batch_numbers, offsets, is_duplicate=True)
        else:
            detail = "this idempotency key was already used for a different transaction"
            self.fail(Conflict(detail, code="idempotency_conflict"))

    def fail(self, error: BaseException) -> None:
        """Finish with an error. A cancellation, as at shutdown, cancels the result."""
        self._on_finished(self.memory_bytes)
        if not isinstance(error, Exception):
            self.result.cancel()
        elif not self.result.done():
            self.result.set_exception(error)


def _is_generated(key: str) -> bool:
    """Return whether a client may have generated the key. JavaScript uses 32 hex digits."""
    return may_be_generated_key(key) or bool(re.fullmatch("[0-9a-f]{32}", key))


def _key_id(owner: str, idempotency_key: str) -> str:
    digest = hashlib.sha256(msgpack.encode((owner, idempotency_key)))
    return HTTP_ID_PREFIX + digest.hexdigest()[:32]


@contextmanager
def failing_on_error(request: TransactionRequest) -> Iterator[None]:
    """Fail the request, and not the node, if the block raises."""
    try:
        yield
    except BaseException as error:
        request.fail(error)
        if not isinstance(error, Exception):
            raise
