"""Copy messages that a subscription failed to process to its dead-letter topic.

A message is settled only after its dead letter reaches that topic's durability level. An
idempotency key deduplicates retries.
"""

import logging
from collections.abc import Callable, Iterable
from typing import Final

from sprawl._native import topic_id_text
from sprawl.broker.create_remote_topic import create_remote_topic
from sprawl.broker.dead_letter_path import DeadLetterPath
from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.engine import Engine
from sprawl.broker.find_message import FoundMessage, find_message
from sprawl.broker.publish import Record, publish
from sprawl.broker.redrive.headers import origin_of
from sprawl.client.http import Connection
from sprawl.clock import SECOND_NS
from sprawl.delivery.ack_id import Place
from sprawl.delivery.live import LiveSubscription
from sprawl.delivery.shard_rpc import RejectedLetter
from sprawl.errors import (
    REGISTRY,
    Expired,
    NotFound,
    SprawlError,
    Unavailable,
)
from sprawl.limits import RECORD_HEADERS_BYTES_MAX, RECORD_HEADERS_COUNT_MAX

_log: Final = logging.getLogger("sprawl.delivery")
_LOG_INTERVAL_NS: Final = 60 * SECOND_NS


Dead = tuple[int, int, int, int, bool]
"""A pending dead letter: topic id, partition, offset, attempts, and whether it was terminated."""


async def store_dead_letters(
    engine: Engine,
    disk: DiskWaits,
    live: LiveSubscription,
    dead: Iterable[Dead],
    now_ns: int,
    connect: Callable[[], Connection],
) -> list[RejectedLetter]:
    """Publish the ``dead`` messages to the subscription's dead-letter topic and settle them.

    ``connect`` opens a loopback connection for topics led by other nodes. A dead letter that is
    rejected permanently is logged, returned and stays pending. Raises Unavailable if a message
    cannot be read or the topic rejects it temporarily.
    """
    rejected = []
    for topic_id, partition, offset, attempts, is_terminated in dead:
        if live.native.is_ahead(topic_id, partition, offset):
            # The message has not been replicated to this node yet.
            continue
        origin = f"{topic_id_text(topic_id)}-{partition}-{offset}"
        try:
            found = await find_message(engine, disk, origin)
        except (Expired, NotFound):
            # TTL or retention has removed the message, so there is nothing to copy.
            _settle(live, (topic_id, partition, offset))
            continue
        if found.stored["topic"] == live.config.dead_letter:
            # The subscription reads its own dead-letter topic; the message is already there.
            _settle(live, (topic_id, partition, offset))
            continue
        path = DeadLetterPath.of(found)
        if not path.may_continue_to(live.config.dead_letter):
            if _should_log(live, "loop", now_ns):
                _log.warning(
                    "subscription %s leaves message %s in topic %s: "
                    "forwarding it to %s would continue a dead-letter loop",
                    live.name,
                    origin,
                    found.stored["topic"],
                    live.config.dead_letter,
                )
            _settle(live, (topic_id, partition, offset))
            continue
        letter = Record(
            live.config.dead_letter,
            _bytes(found.stored["key"]),
            None if found.stored.get("tombstone") else found.stored["payload"],
            _headers(
                found,
                path,
                cause="terminated" if is_terminated else "max_attempts",
                reason=live.reasons.get((topic_id, partition, offset), ""),
                attempts=attempts,
                subscription=live.name,
            ),
            content_type=found.stored["content_type"],
            idempotency_key=_idempotency_key(live, path.dedup_id(origin)),
        )
        receipt, mark = await publish(engine, connect, letter, now_ns)
        if receipt.get("code") == "topic_not_found":
            # Automatic creation is off. That setting is for publishers; this topic is configured.
            await _create_topic(engine, connect, live.config.dead_letter)
            receipt, mark = await publish(engine, connect, letter, now_ns)
        # After a restart the attempt count can differ, which causes a conflict. Keep the existing
        # dead letter.
        is_stored = "code" not in receipt or receipt["code"] == "idempotency_conflict"
        if not is_stored and REGISTRY[receipt["code"]].retryable:
            raise Unavailable(
                f"topic {live.config.dead_letter} cannot accept dead letters now: {receipt['detail']}"
            )
        if not is_stored:
            if _should_log(live, "rejected", now_ns):
                # Log at a limited rate and continue: the next dead letter may be accepted.
                _log.error(
                    "dead letter %s of subscription %s was rejected by topic %s: %s",
                    origin,
                    live.name,
                    live.config.dead_letter,
                    receipt.get("detail"),
                )
            topic = found.stored["topic"]
            rejected.append(RejectedLetter(topic, partition, origin, receipt["code"]))
            continue
        await disk.synced(mark)
        _settle(live, (topic_id, partition, offset))
    return rejected


async def _create_topic(engine: Engine, connect: Callable[[], Connection], name: str) -> None:
    """Create a dead-letter topic with default settings. Raises Unavailable."""
    if not engine.leads_topic(name):
        await create_remote_topic(engine, connect(), name)
        return
    try:
        engine.topic_put(name, {})
    except SprawlError as error:
        raise Unavailable(f"cannot create dead-letter topic {name}: {error.detail}") from error


def _should_log(live: LiveSubscription, event: str, now_ns: int) -> bool:
    """Limit each kind of log line to one per minute and subscription."""
    if now_ns < live.muted_until_ns.get(event, 0):
        return False
    live.muted_until_ns[event] = now_ns + _LOG_INTERVAL_NS
    return True


def _settle(live: LiveSubscription, place: Place) -> None:
    """Remove a dead-lettered message from the subscription and wake its consumers.

    ``place`` is (topic id, partition, offset). The next message with the same key can now be
    delivered.
    """
    live.native.settle_dead(*place)
    live.reasons.pop(place, None)
    live.settled()


def _headers(
    found: FoundMessage,
    path: DeadLetterPath,
    *,
    cause: str,
    reason: str,
    attempts: int,
    subscription: str,
) -> list[tuple[bytes, bytes]]:
    """Return the message's headers followed by ``dead-letter-*`` headers for cause and origin.

    The delay, and original headers that do not fit within the header limits, are omitted.
    """
    origin, topic = origin_of(found)
    added = [
        (b"dead-letter-cause", cause.encode()),
        *([(b"dead-letter-reason", reason.encode())] if reason else []),
        (b"dead-letter-attempts", b"%d" % attempts),
        (b"dead-letter-origin", origin.encode()),
        (b"dead-letter-topic", topic.encode()),
        (b"dead-letter-subscription", subscription.encode()),
        *path.headers(),
    ]
    copied: list[tuple[bytes, bytes]] = []
    free_bytes = RECORD_HEADERS_BYTES_MAX - sum(len(name) + len(value) for name, value in added)
    for name, value in ((_text(n), _text(v)) for n, v in found.stored["headers"]):
        size = len(name) + len(value)
        fits = size <= free_bytes and len(copied) + len(added) < RECORD_HEADERS_COUNT_MAX
        if fits and not name.startswith(b"dead-letter-"):
            copied.append((name, value))
            free_bytes -= size
    return copied + added


def _idempotency_key(live: LiveSubscription, origin: str) -> str:
    """Return an idempotency key that is unique per subscription and original message."""
    return f"{live.number:x}/{origin}"


def _text(value: str | bytes) -> bytes:
    return value.encode() if isinstance(value, str) else value


def _bytes(key: str | bytes | None) -> bytes | None:
    return None if key is None else _text(key)
