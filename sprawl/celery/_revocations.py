"""Store ``revoke`` commands, which Celery itself only broadcasts to the running workers.

Workers look up each task in the stored revocations, and let Celery discard it. Cancelling the message
in the broker would not be enough: only a worker can record the ``REVOKED`` result and fail a chord,
and a retry or the next task of a chain may not have been published yet.

A task with a long delay is also promoted, so that a worker discards it now instead of when it is due.

A revocation is stored as *entries*: task ids, or JSON arrays of a worker's name, a stamped header and
its value. The name is null for all workers, and the header is null if the value is a task id.
"""

import asyncio
import json
import math
import time
from collections import OrderedDict
from collections.abc import Mapping
from contextlib import suppress
from itertools import batched
from typing import Any, Final, NamedTuple

import msgspec
from kombu.exceptions import ContentDisallowed, DecodeError
from kombu.serialization import loads

from sprawl.celery._envelope import Envelope
from sprawl.celery._names import digest
from sprawl.celery._source import ensure_topic
from sprawl.client import Client
from sprawl.client._logging import get_logger
from sprawl.errors import InvalidRequest, NotAllowed, NotFound, SprawlError
from sprawl.limits import DELAY_S_MAX
from sprawl.util.decoding import prepared

_RETENTION: Final = {"age_s": DELAY_S_MAX + 30 * 86_400, "bytes": 16 << 20}
# More than the topic retains.
_IDS_MAX: Final = 500_000
_RECORD_IDS_MAX: Final = 1_000
# A connected worker learns of newer revocations from Celery's broadcast.
_CACHE_S: Final = 1.0
_PROMOTION_TIMEOUT_S: Final = 2.0
_PROMOTION_CONCURRENCY: Final = 8

_log: Final = get_logger("sprawl.celery")


class Revocation(NamedTuple):
    """The entries of a command, and the ids of the tasks that it revokes on all workers."""

    entries: list[str]
    promoted_ids: list[str]


def parse_command(envelope: Envelope) -> Revocation | None:
    """Return what a control message revokes, or None if there is nothing to store."""
    if "ticket" in envelope["headers"]:  # A reply.
        return None
    try:
        command = loads(
            envelope["body"], envelope["content-type"], envelope["content-encoding"], force=True
        )
    except ContentDisallowed, DecodeError:
        return None
    targets: list[tuple[str | None, object]]
    match command:
        case {"method": "revoke" | "terminate", "arguments": {"task_id": ids}} if ids:
            targets = [(None, str(one)) for one in _as_list(ids)]
        case {"method": "revoke_by_stamped_headers", "arguments": {"headers": stamps}} if stamps:
            if not isinstance(stamps, Mapping):  # The command line sends `NAME=VALUE` strings.
                stamps = dict(
                    str(one).split("=")[:2] for one in _as_list(stamps) if "=" in str(one)
                )
            targets = [(name, one) for name, values in stamps.items() for one in _as_list(values)]
        case _:
            return None
    if not targets or (command.get("pattern") and not command.get("destination")):
        return None
    workers = _as_list(command.get("destination") or None)
    entries = [_entry(worker, *target) for worker in workers for target in targets]
    ids = [str(value) for header, value in targets if header is None and workers == [None]]
    return Revocation(entries, ids)


def _as_list(value: Any) -> list[Any]:
    return list(value) if isinstance(value, list | tuple | set) else [value]


def _entry(worker: str | None, header: str | None, value: object) -> str:
    if worker is None and header is None:
        return str(value)
    return json.dumps([worker, header, value], default=str, sort_keys=True)


def entries_of(task_id: str, headers: Mapping[str, Any], worker: str) -> list[str]:
    """Return the entries that would revoke a task on a worker."""
    targets: list[tuple[str | None, object]] = [(None, task_id)]
    if isinstance(stamps := headers.get("stamps"), Mapping):
        targets += [(name, one) for name, values in stamps.items() for one in _as_list(values)]
    return [_entry(name, *target) for name in (None, worker) for target in targets]


def task_key(namespace: str, task_id: str) -> str:
    """Return the idempotency key by which a revocation finds a delayed task."""
    return f"celery-{digest(namespace, task_id)}"


class Revocations:
    """The topic of a namespace's revocations. Each record is a JSON array of entries."""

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

    @property
    def is_empty(self) -> bool:
        """Whether no revocation is cached. Any thread may read this."""
        return not self._revoked_at_ms

    def applies_to(self, entry: str, published_ms: int, expiry_s: float) -> bool:
        """Return whether a task was published before its revocation, or within ``expiry_s`` of it.

        As on other brokers, an application can reuse the id after that. Any thread may call this.
        """
        return published_ms <= self._revoked_at_ms.get(entry, -math.inf) + expiry_s * 1000

    async def store(self, entries: list[str]) -> bool:
        """Store revocations durably. Return False if the credentials do not allow it."""
        try:
            with suppress(NotAllowed):  # Publishing may still be allowed.
                await ensure_topic(self._client, self._topic, _RETENTION)
            for record in batched(entries, _RECORD_IDS_MAX, strict=False):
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
                entries = msgspec.json.decode(record.data, type=prepared(list[str]))
            except msgspec.DecodeError:
                _log.warning("Ignoring message %s of %s: not task ids", record.id, self._topic)
                continue
            for entry in entries:
                self._revoked_at_ms[entry] = record.timestamp_ms
                self._revoked_at_ms.move_to_end(entry)
            while len(self._revoked_at_ms) > _IDS_MAX:
                self._revoked_at_ms.popitem(last=False)
        self._position = f"cursor:{reader.cursor}"
