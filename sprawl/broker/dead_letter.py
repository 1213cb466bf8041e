"""Stores dead letters: messages that a subscription gave up.

In: subscriptions with dead records. Out: each as a message of the dead-letter topic, then settled. Invariants: a record is
settled only after its dead letter is as durable as that topic makes anything; a letter that is stored twice is one message,
by its idempotency key.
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
from sprawl.client.http import Connection
from sprawl.clock import SECOND_NS
from sprawl.delivery.ack_id import Place
from sprawl.delivery.live import Live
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
"""A record that was given up: topic id, partition, offset, attempts, and whether a consumer said so."""


async def store_dead_letters(
    engine: Engine,
    disk: DiskWaits,
    live: Live,
    dead: Iterable[Dead],
    now_ns: int,
    connect: Callable[[], Connection],
) -> None:
    """Stores these dead records of a subscription, which are settled then.

    ``connect`` opens a connection to this node, for letters that others store. What cannot be stored
    stays dead, with a line that says why. Raises Unavailable when a record lies on a disk that cannot
    be read now, or the topic takes nothing now.
    """
    for topic_id, partition, offset, attempts, is_terminated in dead:
        if live.native.is_ahead(topic_id, partition, offset):
            # Another node leads its slot, and it is on its way here.
            continue
        origin = f"{topic_id_text(topic_id)}-{partition}-{offset}"
        try:
            found = await find_message(engine, disk, origin)
        except (Expired, NotFound):
            # Its lifetime ended, or retention took it: nobody can read it any more.
            _bury(live, (topic_id, partition, offset))
            continue
        if found.stored["topic"] == live.config.dead_letter:
            # A subscription to its own dead letters: this one lies where it belongs.
            _bury(live, (topic_id, partition, offset))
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
            _bury(live, (topic_id, partition, offset))
            continue
        letter = Record(
            live.config.dead_letter,
            _bytes(found.stored["key"]),
            found.stored["payload"],
            _headers(
                found,
                path,
                cause="terminated" if is_terminated else "max_attempts",
                reason=live.reasons.get((topic_id, partition, offset), ""),
                attempts=attempts,
                subscription=live.name,
            ),
            content_type=found.stored["content_type"],
            idempotency_key=_letter_id(live, path.dedup_id(origin)),
        )
        receipt, mark = await publish(engine, connect, letter, now_ns)
        if receipt.get("code") == "topic_not_found":
            # Automatic creation is off. That setting is for publishers; this topic is configured.
            await _create_topic(engine, connect, live.config.dead_letter)
            receipt, mark = await publish(engine, connect, letter, now_ns)
        # A restart may know less of the attempts: the letter that is there already tells it better.
        is_stored = "code" not in receipt or receipt["code"] == "idempotency_conflict"
        if not is_stored and REGISTRY[receipt["code"]].retryable:
            raise Unavailable(
                f"topic {live.config.dead_letter} takes no letters now: {receipt['detail']}"
            )
        if not is_stored:
            if _should_log(live, "rejected", now_ns):
                # One line tells of all; what is wrong with this one need not be with the next.
                _log.error(
                    "dead letter %s of subscription %s is not stored in %s: %s",
                    origin,
                    live.name,
                    live.config.dead_letter,
                    receipt.get("detail"),
                )
            continue
        await disk.synced(mark)
        _bury(live, (topic_id, partition, offset))


async def _create_topic(engine: Engine, connect: Callable[[], Connection], name: str) -> None:
    """Create a dead-letter topic with default settings. Raises Unavailable."""
    if not engine.leads_topic(name):
        await create_remote_topic(engine, connect(), name)
        return
    try:
        engine.topic_put(name, {})
    except SprawlError as error:
        raise Unavailable(f"cannot create dead-letter topic {name}: {error.detail}") from error


def _should_log(live: Live, event: str, now_ns: int) -> bool:
    """Limit each kind of log line to one per minute and subscription."""
    if now_ns < live.muted_until_ns.get(event, 0):
        return False
    live.muted_until_ns[event] = now_ns + _LOG_INTERVAL_NS
    return True


def _bury(live: Live, place: Place) -> None:
    """Settles a record; whoever waits may have the next one of its key."""
    live.native.bury(*place)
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
    """The message's own headers, then why it is here and where it comes from.

    Of its own there are as many as find room: the message itself has the others.
    """
    why = [
        (b"dead-letter-cause", cause.encode()),
        *([(b"dead-letter-reason", reason.encode())] if reason else []),
        (b"dead-letter-attempts", b"%d" % attempts),
        (b"dead-letter-origin", found.message_id.encode()),
        (b"dead-letter-topic", found.stored["topic"].encode()),
        (b"dead-letter-subscription", subscription.encode()),
        *path.headers(),
    ]
    own: list[tuple[bytes, bytes]] = []
    room = RECORD_HEADERS_BYTES_MAX - sum(len(name) + len(value) for name, value in why)
    for name, value in ((_text(n), _text(v)) for n, v in found.stored["headers"]):
        size = len(name) + len(value)
        has_room = size <= room and len(own) + len(why) < RECORD_HEADERS_COUNT_MAX
        if has_room and not name.startswith(b"dead-letter-"):
            own.append((name, value))
            room -= size
    return own + why


def _letter_id(live: Live, origin: str) -> str:
    """One letter for each message that a subscription gives up, however often it is stored."""
    return f"{live.number:x}/{origin}"


def _text(value: str | bytes) -> bytes:
    return value.encode() if isinstance(value, str) else value


def _bytes(key: str | bytes | None) -> bytes | None:
    return None if key is None else _text(key)
