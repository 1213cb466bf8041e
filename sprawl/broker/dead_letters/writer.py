"""Copy messages that a subscription failed to process to its dead-letter topic.

A message is settled only after its dead letter reaches that topic's durability level. An
idempotency key deduplicates retries after a crash or failover. It depends on the partition's seek
count, or generation, so a message that fails again after a seek gets another dead letter.
"""

import logging
from collections.abc import Callable, Iterable
from functools import partial
from hashlib import blake2b
from typing import Final

from sprawl._native import topic_id_text
from sprawl.broker.create_remote_topic import create_remote_topic
from sprawl.broker.dead_letters.headers import as_bytes, letter_headers
from sprawl.broker.dead_letters.loop_detection import DeadLetterPath
from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.engine import Engine
from sprawl.broker.messages.lookup import read_at
from sprawl.broker.messages.publish import Record, publish
from sprawl.client.http import Connection
from sprawl.clock import SECOND_NS
from sprawl.delivery.rpc.messages import RejectedLetter
from sprawl.delivery.subscriptions.ack_id import Place
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.errors import (
    REGISTRY,
    Expired,
    SprawlError,
    Unavailable,
)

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
    results = [await _store(engine, disk, live, one, now_ns, connect) for one in dead]
    return [rejected for rejected in results if rejected is not None]


async def _store(
    engine: Engine,
    disk: DiskWaits,
    live: LiveSubscription,
    dead: Dead,
    now_ns: int,
    connect: Callable[[], Connection],
) -> RejectedLetter | None:
    """Store one dead letter and settle its message, or return why it was rejected."""
    topic_id, partition, offset, attempts, is_terminated = dead
    place, target = (topic_id, partition, offset), live.config.dead_letter
    generation = live.native.dead_generation(*place)
    if generation is None or live.is_closed or live.native.is_ahead(*place):
        # A seek or another instance took over, or the message has not been replicated here yet.
        return None
    settle = partial(_settle, live, place, generation)
    origin = f"{topic_id_text(topic_id)}-{partition}-{offset}"
    try:
        found = await read_at(engine, disk, origin, (topic_id_text(topic_id), partition, offset))
    except Expired:
        settle(live.native.lose_dead)
        return None
    if found is None:
        # The topic is deleted. The dead letter stays pending while an undelete is possible.
        if not engine.is_known(topic_id):
            settle(live.native.lose_dead)
        return None
    topic, path = found.stored["topic"], DeadLetterPath.of(found)
    if topic == target or not path.may_continue_to(target):
        if topic != target and _should_log(live, "loop", now_ns):
            _log.warning(
                "subscription %s leaves message %s in topic %s: "
                "forwarding it to %s would continue a dead-letter loop",
                live.name,
                origin,
                topic,
                target,
            )
        settle(live.native.drop_dead)
        return None
    letter = Record(
        target,
        None if (key := found.stored["key"]) is None else as_bytes(key),
        None if found.stored.get("tombstone") else found.stored["payload"],
        letter_headers(
            found,
            path,
            cause="terminated" if is_terminated else "max_attempts",
            reason=live.reasons.get(place, ""),
            attempts=attempts,
            subscription=live.name,
        ),
        content_type=found.stored["content_type"],
        idempotency_key=_idempotency_key(live, generation, path.shared_id or origin),
    )
    receipt, mark = await publish(engine, connect, letter, now_ns)
    if receipt.get("code") == "topic_not_found":
        # Automatic creation is off. That setting is for publishers; this topic is configured.
        await _create_topic(engine, connect, target)
        receipt, mark = await publish(engine, connect, letter, now_ns)
    code = receipt.get("code")
    if code is None or code == "idempotency_conflict":
        await disk.synced(mark or engine.mark())
        # With a shared id, the existing dead letter is that of another copy. Otherwise it is this
        # message's own, whose attempt count or reason can differ after a restart.
        is_other_copy = code is not None and path.shared_id is not None
        settle(live.native.drop_dead if is_other_copy else live.native.settle_dead)
        return None
    if REGISTRY[code].retryable:
        raise Unavailable(f"topic {target} cannot accept dead letters now: {receipt['detail']}")
    if _should_log(live, "rejected", now_ns):
        _log.error(
            "dead letter %s of subscription %s was rejected by topic %s: %s",
            origin,
            live.name,
            target,
            receipt.get("detail"),
        )
    return RejectedLetter(topic, partition, origin, code)


def _idempotency_key(live: LiveSubscription, generation: int, message_id: str) -> str:
    """Return the key of a dead letter.

    It hides the subscription's random id, so that another publisher to the dead-letter topic cannot
    predict a key and use it first.
    """
    name = f"{generation}/{message_id}".encode()
    return blake2b(name, key=live.number.to_bytes(8), digest_size=16).hexdigest()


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


def _settle(
    live: LiveSubscription, place: Place, generation: int, outcome: Callable[[int, int, int], None]
) -> None:
    """Settle a dead message with the native method ``outcome``, and wake the consumers.

    Does nothing if a seek has ended ``generation``. ``place`` is (topic id, partition, offset).
    """
    if live.native.dead_generation(*place) == generation:
        outcome(*place)
        live.reasons.pop(place, None)
        live.mark_busy()
        live.settled()
