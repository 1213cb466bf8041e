"""Store ``revoke`` commands, which Celery itself only broadcasts to the running workers.

Workers look up each task in the stored revocations, and let Celery discard it. Cancelling the message
in the broker would not be enough: only a worker can record the ``REVOKED`` result and fail a chord,
and a retry or the next task of a chain may not have been published yet.

A task with a long delay is also promoted, so that a worker discards it now instead of when it is due.
"""

import asyncio
import math
import time
from collections import OrderedDict
from contextlib import suppress
from typing import Final

import msgspec
from kombu.exceptions import ContentDisallowed, DecodeError
from kombu.serialization import loads

from sprawl.celery._envelope import Envelope
from sprawl.celery._names import digest
from sprawl.celery._source import ensure_topic
from sprawl.client import Client
from sprawl.client._logging import get_logger
from sprawl.decoding import prepared
from sprawl.errors import InvalidRequest, NotAllowed, NotFound, SprawlError
from sprawl.limits import DELAY_S_MAX

_RETENTION: Final = {"age_s": DELAY_S_MAX + 30 * 86_400, "bytes": 16 << 20}
# More than the topic retains.
_IDS_MAX: Final = 500_000
_RECORD_IDS_MAX: Final = 1_000
# A connected worker learns of newer revocations from Celery's broadcast.
_CACHE_S: Final = 1.0
_PROMOTION_TIMEOUT_S: Final = 2.0
_PROMOTION_CONCURRENCY: Final = 8

_log: Final = get_logger("sprawl.celery")


def revoked_ids(envelope: Envelope) -> list[str]:
    """Return the ids of the tasks that a control message revokes on all workers."""
    if "ticket" in envelope["headers"]:  # A reply.
        return []
    try:
        command = loads(
            envelope["body"], envelope["content-type"], envelope["content-encoding"], force=True
        )
    except (ContentDisallowed, DecodeError):
        return []
    match command:
        case {"method": "revoke" | "terminate", "arguments": {"task_id": ids}} if ids:
            if not (command.get("destination") or command.get("pattern")):
                return [str(one) for one in (ids if isinstance(ids, list | tuple | set) else [ids])]
    return []


def task_key(namespace: str, task_id: str) -> str:
    """Return the idempotency key by which a revocation finds a delayed task."""
    return f"celery-{digest(namespace, task_id)}"


class Revocations:
    """The topic of a namespace's revocations. Each record is a JSON array of task ids."""

    def __init__(self, client: Client, namespace: str) -> None:
        self._client = client
        self._namespace = namespace
        self._topic = f"{namespace}.revoked"
        self._revoked_at_ms: OrderedDict[str, int] = OrderedDict()
        self._position = "earliest"
        self._refreshed_s = -math.inf
        self._may_read = True

    @property
    def is_current(self) -> bool:
        """Whether the cache is at most a second old. Any thread may read this."""
        return time.monotonic() - self._refreshed_s < _CACHE_S

    def applies_to(self, task_id: str, published_ms: int, expiry_s: float) -> bool:
        """Return whether a task was published before its revocation, or within ``expiry_s`` of it.

        As on other brokers, an application can reuse the id after that. Any thread may call this.
        """
        return published_ms <= self._revoked_at_ms.get(task_id, -math.inf) + expiry_s * 1000

    async def store(self, task_ids: list[str]) -> bool:
        """Store revocations durably. Return False if the credentials do not allow it."""
        try:
            with suppress(NotAllowed):  # Publishing may still be allowed.
                await ensure_topic(self._client, self._topic, _RETENTION)
            for start in range(0, len(task_ids), _RECORD_IDS_MAX):
                record = task_ids[start : start + _RECORD_IDS_MAX]
                await self._client.publish(self._topic, json=record, use_reserve=True)
        except NotAllowed as error:
            if error.code != "forbidden":
                raise
            _log.warning("Only the running workers will know of this revocation: %s", error)
            return False
        return True

    async def promote(self, task_ids: list[str]) -> None:
        """Try to make delayed tasks due now. The others are discarded when they become due."""
        remaining = iter(task_ids)

        async def promote_remaining() -> None:
            for task_id in remaining:
                with suppress(SprawlError):
                    # Unlike a promotion by key, this never searches the cloud tier.
                    path = f"/v1/messages/{task_key(self._namespace, task_id)}"
                    match await self._client.get(path):
                        case {"id": str(message_id)}:
                            await self._client.promote(message_id)

        with suppress(TimeoutError):
            async with asyncio.timeout(_PROMOTION_TIMEOUT_S):
                await asyncio.gather(*(promote_remaining() for _ in range(_PROMOTION_CONCURRENCY)))

    async def refresh(self) -> None:
        """Read the new revocations."""
        try:
            await self._read_changes()
        except NotAllowed as error:
            if error.code != "forbidden":
                raise
            if self._may_read:
                self._may_read = False
                _log.warning(
                    "Tasks that were revoked before this worker started may run: %s", error
                )
        except (NotFound, InvalidRequest) as error:
            if error.code not in {"topic_not_found", "invalid_cursor"}:
                raise
            if self._position != "earliest":  # The topic may have been recreated.
                self._position = "earliest"
                await self.refresh()
        self._refreshed_s = time.monotonic()

    async def _read_changes(self) -> None:
        reader = self._client.read(self._topic, from_=self._position, follow=False, on_gap="skip")
        async for record in reader:
            try:
                task_ids = msgspec.json.decode(record.data, type=prepared(list[str]))
            except msgspec.DecodeError:
                _log.warning("Ignoring message %s of %s: not task ids", record.id, self._topic)
                continue
            for task_id in task_ids:
                self._revoked_at_ms[task_id] = record.timestamp_ms
                self._revoked_at_ms.move_to_end(task_id)
            while len(self._revoked_at_ms) > _IDS_MAX:
                self._revoked_at_ms.popitem(last=False)
        self._position = f"cursor:{reader.cursor}"
