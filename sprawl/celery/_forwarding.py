"""Move messages between the priority steps of a queue. A consumer does this instead of running them.

- Subscriptions cannot share a limit. While a queue has one, all its messages are therefore delivered
  through step 0. Under ``max_rate``, a message moves there only when no higher step has one waiting.
  Under a limit per key, it moves at once, and the broker orders it by its priority.
- A message that its publisher could not put in its step moves there when it is first delivered.

A message is acknowledged after its copy is stored. If that is interrupted, the next copy has the same
idempotency key. A message that step 0 rejects becomes a dead letter. A consumer that may not publish to
step 0 leaves the other steps to the consumers that may.

The original's ack has a ``Retry`` error, so that a status follows the copy.
"""

import asyncio
import hashlib
import math
import time
from functools import partial
from typing import Final

from sprawl.celery import _envelope
from sprawl.celery._durable import DurableQueues
from sprawl.celery._priorities import PRIORITY_HEADER, STEP_HEADER, parse_step
from sprawl.celery._source import Source
from sprawl.celery._subscriptions import ACK, RELEASE, SharedSubscription
from sprawl.celery._task_errors import MOVED
from sprawl.client import Client, LeasedMessage
from sprawl.client._generated_keys import MARK
from sprawl.client._logging import get_logger
from sprawl.client.job_ids import JOB_ID_HEADER
from sprawl.errors import InvalidRequest, SprawlError, StorageFull, TooLarge

_PUBLISHED_HEADER: Final = "published-ms"
_PAUSE_S_MIN: Final = 0.02
_PAUSE_S_MAX: Final = 1.0
_WARNING_INTERVAL_S: Final = 60.0
# Rights can be granted while a worker runs.
_RIGHTS_CHECK_INTERVAL_S: Final = 60.0

_log: Final = get_logger("sprawl.celery")


def published_ms(message: LeasedMessage) -> int:
    """Return when a message was first published, even if it has moved since."""
    text = message.headers.get(_PUBLISHED_HEADER, "") if message.raw_headers else ""
    return int(text) if text.isdecimal() else message.timestamp_ms


class Forwarder:
    """Moves the messages of one durable queue. Its methods run on the client's event loop."""

    def __init__(self, client: Client, queues: DurableQueues, queue: str) -> None:
        self._client = client
        self._queues = queues
        self._queue = queue
        self._warned_s = self._forbidden_s = -math.inf

    async def sources(self) -> list[Source]:
        """Return the queue's steps, including those that ``forward`` has just created."""
        return await self._queues.find_sources(self._queue)

    def is_diverted(self, source: Source) -> bool:
        """Return whether a source's messages must pass through step 0."""
        return bool(source.priority) and self._queues.limits(self._queue).is_any

    def is_blocked(self, source: Source) -> bool:
        """Return whether a source is diverted, and this consumer has recently been denied step 0."""
        is_forbidden = time.monotonic() - self._forbidden_s < _RIGHTS_CHECK_INTERVAL_S
        return is_forbidden and self.is_diverted(source)

    async def allowance(self, source: Source, count: int) -> tuple[int, float]:
        """Return how many messages may leave a diverted source now, or else 0 and a time to wait."""
        if self.is_blocked(source):
            return 0, _PAUSE_S_MAX
        rate, is_per_key = self._queues.limits(self._queue)
        if is_per_key or not rate:  # One key's backlog must not hold up the other keys.
            return count, 0
        for higher in await self.sources():
            if higher.priority < source.priority:
                details = await higher.ensure(self._client)
                if waiting := details.states.waiting if details.states else details.waiting:
                    return 0, min(max(waiting / rate / 2, _PAUSE_S_MIN), _PAUSE_S_MAX)
        return min(count, math.ceil(rate)), 0

    async def forward(
        self, source: Source, subscription: SharedSubscription, messages: list[LeasedMessage]
    ) -> list[LeasedMessage]:
        """Move the messages that belong in another step, and return those to deliver."""
        steps = [await self._target_step(source, message) for message in messages]
        moving = [one for one in zip(messages, steps, strict=True) if one[1] != source.priority]
        errors = await asyncio.gather(
            *(self._publish(message, source.priority, step) for message, step in moving)
        )
        gone_ids, must_pause = set(), False
        for (message, step), error in zip(moving, errors, strict=True):
            # A priority may be ignored if no copy was stored, but a limit may not.
            if (
                error is not None
                and step
                and (isinstance(error, StorageFull) or not error.retryable)
            ):
                continue
            gone_ids.add(message.id)
            if error is None:
                message.lease.output = MOVED.output
                subscription.settle(message, ACK)
            elif isinstance(error, InvalidRequest | TooLarge):
                reason = f"the queue has a limit, and its topic rejects this task: {error}"
                subscription.settle(message, partial(LeasedMessage.term, reason=reason))
            else:
                subscription.settle(message, RELEASE)
                must_pause |= error.code != "forbidden"
        if must_pause:
            await asyncio.sleep(_PAUSE_S_MAX)
        return [message for message in messages if message.id not in gone_ids]

    async def _target_step(self, source: Source, message: LeasedMessage) -> int:
        if source.priority:
            return 0 if self.is_diverted(source) else source.priority
        wanted = parse_step(message.headers.get(STEP_HEADER)) if message.attempt == 1 else 0
        if wanted and (step := self._queues.cached_step(self._queue, wanted)) is not None:
            wanted = step
        elif wanted:
            try:
                wanted = await self._queues.resolve_step(self._queue, wanted)
            except SprawlError as error:
                self._warn(error)
                return 0
        # In a limited queue, this delivery has already used the message's share of the limit.
        return 0 if self._queues.limits(self._queue).is_any else wanted

    async def _publish(
        self, message: LeasedMessage, from_step: int, step: int
    ) -> SprawlError | None:
        headers = {_PUBLISHED_HEADER: str(published_ms(message))}
        if from_step:
            headers[PRIORITY_HEADER] = str(from_step)
        if task_id := message.headers.get(JOB_ID_HEADER):
            headers[JOB_ID_HEADER] = task_id
        try:
            await self._client.publish(
                self._queues.topic(self._queue, step, is_delayed=False),
                message.data,
                key=message.key,
                headers=headers,
                content_type=message.content_type,
                ttl_s=_envelope.stored_ttl_s(message.data),
                # Nodes recognize this form as a generated key, and do not keep it as a job id.
                idempotency_key=MARK + hashlib.sha256(message.id.encode()).hexdigest()[:25],
                use_reserve=True,
                continues=message.id if task_id else None,
            )
        except SprawlError as error:
            if not step and error.code == "forbidden":
                self._block(error)
            else:
                self._warn(error)
            return error
        return None

    def _block(self, error: SprawlError) -> None:
        if time.monotonic() - self._forbidden_s >= _RIGHTS_CHECK_INTERVAL_S:
            self._forbidden_s = time.monotonic()
            _log.error(
                "This worker runs only the tasks of priority 0 in queue %s, because the queue has a "
                "limit. Let it publish to %s, or remove the limit: %s",
                self._queue,
                self._queues.topic(self._queue, 0, is_delayed=False),
                error,
            )

    def _warn(self, error: SprawlError) -> None:
        if time.monotonic() - self._warned_s >= _WARNING_INTERVAL_S:
            self._warned_s = time.monotonic()
            _log.warning("Cannot move tasks between the priorities of %s: %s", self._queue, error)
