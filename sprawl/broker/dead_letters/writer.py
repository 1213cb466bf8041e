"""Copy messages that a subscription failed to process to its dead-letter topic.

A message is settled only after its dead letter reaches that topic's durability level. An
idempotency key deduplicates retries after a crash or failover. It depends on the partition's seek
count, or generation, so a message that fails again after a seek gets another dead letter.
"""

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from hashlib import blake2b
from typing import Final

from sprawl._native import topic_id_text
from sprawl.broker.dead_letters.headers import as_bytes, dead_letter_headers
from sprawl.broker.dead_letters.loop_detection import DeadLetterPath
from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.engine import Engine
from sprawl.broker.messages.lookup import read_at
from sprawl.broker.messages.publish import Record, publish
from sprawl.broker.node_view import NodeView
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.topics.admin import ensure_topic
from sprawl.clock import SECOND_NS
from sprawl.delivery.rpc.messages import RejectedLetter
from sprawl.delivery.subscriptions.consumer import Place
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.errors import (
    Expired,
    NotFound,
    SprawlError,
    Timeout,
    Unavailable,
)
from sprawl.limits import DEAD_LETTERS_AT_ONCE
from sprawl.native_types import PendingDeadLetter

_log: Final = logging.getLogger("sprawl.delivery")
_LOG_INTERVAL_NS: Final = 60 * SECOND_NS
_SCAN_INTERVAL_S: Final = 1.0
# Subscriptions scanned per event loop iteration.
_SCAN_BATCH: Final = 100


class DeadLetterWriter:
    """Stores the pending dead letters of the subscriptions and shards on this node."""

    def __init__(
        self, engine: Engine, disk: DiskWaits, router: OperationRouter, view: NodeView
    ) -> None:
        self._engine: Final = engine
        self._disk_waits: Final = disk
        self._router: Final = router
        self._view: Final = view
        self._now_ns: Final = view.now_ns
        self.key_in_upgrade: Callable[[int, str], str] | None = None
        """Maps a subscription id and a message id to a key while a member runs an older release."""

    async def run(self, delivery: Subscriptions) -> None:
        """Scan the active subscriptions periodically, until cancelled."""
        while True:
            await asyncio.sleep(_SCAN_INTERVAL_S)
            for number, live in enumerate(tuple(delivery.scheduler.active), 1):
                if number % _SCAN_BATCH == 0:
                    await asyncio.sleep(0)
                if not live.native.dead(1):
                    continue
                try:
                    await self.store_pending(live, DEAD_LETTERS_AT_ONCE)
                except (Timeout, Unavailable) as error:
                    # They stay pending until the next scan.
                    _log.warning(
                        "will retry storing dead letters of %s: %s", live.name, error.detail
                    )

    async def store_pending(self, live: LiveSubscription, count_max: int) -> list[RejectedLetter]:
        """Publish up to ``count_max`` pending dead letters and settle their messages.

        A dead letter that is rejected permanently is logged, returned and stays pending. Raises
        Unavailable if a message cannot be read or the topic rejects it temporarily.
        """
        rejected = []
        for number, dead in enumerate(live.native.dead(count_max), 1):
            if (letter := await self._store_dead_letter(live, dead)) is not None:
                rejected.append(letter)
            if number % DEAD_LETTERS_AT_ONCE == 0:
                await asyncio.sleep(0)
        return rejected

    async def _store_dead_letter(
        self, live: LiveSubscription, dead: PendingDeadLetter
    ) -> RejectedLetter | None:
        """Store one dead letter and settle its message, or return why it was rejected."""
        topic_id, partition, offset = dead.topic_id, dead.partition, dead.offset
        place, target = (topic_id, partition, offset), live.config.dead_letter
        generation = live.native.dead_generation(*place)
        if generation is None or live.is_closed or live.native.is_ahead(*place):
            # A seek or another instance took over, or the message has not been replicated here yet.
            return None
        settle = partial(_settle_source_message, live, place, generation)
        origin = f"{topic_id_text(topic_id)}-{partition}-{offset}"
        try:
            found = await read_at(
                self._engine, self._disk_waits, origin, (topic_id_text(topic_id), partition, offset)
            )
        except Expired:
            settle(live.native.lose_dead)
            return None
        if found is None:
            # The topic is deleted. The dead letter stays pending while an undelete is possible.
            if not self._engine.is_known(topic_id):
                settle(live.native.lose_dead)
            return None
        topic, path = found.stored["topic"], DeadLetterPath.of(found)
        if topic == target or not path.may_continue_to(target):
            if topic != target and _should_log(live, "loop", self._now_ns()):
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
            dead_letter_headers(
                found,
                path,
                cause="terminated" if dead.is_terminated else "max_attempts",
                reason=live.failure_reasons.get(place, ""),
                attempts=dead.attempts,
                subscription=live.name,
            ),
            content_type=found.stored["content_type"],
            idempotency_key=self._idempotency_key(live, generation, path.shared_id or origin),
        )
        try:
            await self._publish(letter)
        except SprawlError as error:
            if error.code != "idempotency_conflict":
                self._report_rejection(live, origin, error)
                return RejectedLetter(topic, partition, origin, error.code)
            # With a shared id, the existing dead letter is that of another copy. Otherwise it is
            # this message's own, whose attempt count or reason can differ after a restart.
            if path.shared_id is not None:
                settle(live.native.drop_dead)
                return None
        settle(live.native.settle_dead)
        return None

    def _idempotency_key(self, live: LiveSubscription, generation: int, message_id: str) -> str:
        """Return the key of a dead letter.

        It hides the subscription's random id, so that another publisher to the dead-letter topic
        cannot predict a key and use it first. During a rolling upgrade, the older release's key is
        used instead.
        """
        if self._view.cluster.is_upgrading and self.key_in_upgrade is not None:
            return self.key_in_upgrade(live.number, message_id)
        name = f"{generation}/{message_id}".encode()
        return blake2b(name, key=live.number.to_bytes(8), digest_size=16).hexdigest()

    async def _publish(self, letter: Record) -> None:
        try:
            await publish(self._router, letter, self._now_ns())
        except NotFound:
            # Automatic creation is off. That setting is for publishers; this topic is configured.
            await ensure_topic(self._engine, self._router, letter.topic)
            await publish(self._router, letter, self._now_ns())

    def _report_rejection(self, live: LiveSubscription, origin: str, error: SprawlError) -> None:
        """Raise Timeout or Unavailable for a temporary rejection, and log a permanent one."""
        target = live.config.dead_letter
        if isinstance(error, Timeout):
            raise error
        if error.retryable:
            detail = f"topic {target} cannot accept dead letters now: {error.detail}"
            raise Unavailable(detail) from error
        if _should_log(live, "rejected", self._now_ns()):
            _log.error(
                "dead letter %s of subscription %s was rejected by topic %s: %s",
                origin,
                live.name,
                target,
                error.detail,
            )


def _should_log(live: LiveSubscription, event: str, now_ns: int) -> bool:
    """Limit each kind of log line to one per minute and subscription."""
    if now_ns < live.muted_until_ns.get(event, 0):
        return False
    live.muted_until_ns[event] = now_ns + _LOG_INTERVAL_NS
    return True


def _settle_source_message(
    live: LiveSubscription, place: Place, generation: int, outcome: Callable[[int, int, int], None]
) -> None:
    """Settle a dead message with the native method ``outcome``, and wake the consumers.

    Does nothing if a seek has ended ``generation``. ``place`` is (topic id, partition, offset).
    """
    if live.native.dead_generation(*place) == generation:
        outcome(*place)
        live.failure_reasons.pop(place, None)
        live.mark_busy()
        live.wake_unblocked_consumers()
