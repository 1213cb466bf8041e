"""Keep the metadata snapshot in the bucket up to date. Only the coordinator writes it."""

import asyncio
import contextlib
import hashlib
import logging
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

import msgspec

from sprawl.clock import SECOND_NS
from sprawl.errors import SprawlError
from sprawl.log.catalogue import Catalogue
from sprawl.log.checkpoint import load_subscriptions
from sprawl.log.cloud.interfaces import Engine
from sprawl.log.cloud.metadata import MetadataSnapshot, encode_snapshot
from sprawl.log.store import LogStore

_log: Final = logging.getLogger("sprawl.log")
_POLL_S: Final = 1.0
# Polling takes time in proportion to the snapshot's size, so large clusters poll less often.
_PAUSE_S_PER_ENTRY: Final = 0.0002
# Offsets and consumer progress change all the time, and object stores charge for each request.
_PROGRESS_INTERVAL_S: Final = 30
# End offsets are rounded down to this, so that publishing rarely changes the snapshot.
_END_OFFSET_STEP: Final = 1 << 20
_FLUSH_TIMEOUT_S: Final = 2.0
_TOPICS_PER_LOCK: Final = 200


class _Fingerprint(NamedTuple):
    """Digests that detect changes in a metadata snapshot.

    A change in ``structure`` is uploaded at once, and a change in ``progress`` at intervals.
    """

    structure: bytes
    progress: bytes


class MetadataWriter:
    """Polls the node's metadata and uploads a snapshot when it has changed.

    ``epoch`` returns the coordinator epoch, or None while this node must not write the snapshot.
    ``upload`` stores the object, and raises SprawlError if the bucket is unavailable or fenced.
    """

    def __init__(
        self,
        *,
        engine: Engine,
        store: LogStore,
        catalogue: Catalogue,
        now_ns: Callable[[], int],
        epoch: Callable[[], int | None],
        upload: Callable[[bytes, int], Awaitable[None]],
    ) -> None:
        self._engine = engine
        self._store = store
        self._catalogue = catalogue
        self._now_ns = now_ns
        self._epoch = epoch
        self._upload = upload
        self._lock = asyncio.Lock()
        self._requested = asyncio.Event()
        self._uploaded: _Fingerprint | None = None
        self._uploaded_ns = 0
        self._entries_count = 0
        self._is_failing = False
        self._is_stopped = False

    def request(self) -> None:
        """Upload any pending change without waiting for the next interval."""
        self._requested.set()

    async def run(self) -> None:
        """Upload changes until cancelled. A failed upload is retried at the next poll."""
        while True:
            await asyncio.sleep(self._entries_count * _PAUSE_S_PER_ENTRY)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_POLL_S):
                    await self._requested.wait()
            is_requested = self._requested.is_set()
            self._requested.clear()
            try:
                await self._sync(is_urgent=is_requested)
            except SprawlError as error:
                self._report(error.detail)

    async def stop(self) -> None:
        """Upload pending changes one last time, without delaying shutdown for long."""
        try:
            if not self._is_stopped and self._epoch() is not None:
                async with asyncio.timeout(_FLUSH_TIMEOUT_S):
                    await self._sync(is_urgent=True)
        except SprawlError as error:
            self._report(error.detail)
        except TimeoutError:
            self._report("timed out during shutdown")
        self._is_stopped = True

    async def _sync(self, *, is_urgent: bool) -> None:
        async with self._lock:
            epoch = self._epoch()
            if epoch is None or self._is_stopped:
                # By the time this node may write again, the object or the prefix may have changed.
                self._uploaded = None
                return
            snapshot = await asyncio.to_thread(self._capture)
            self._entries_count = len(snapshot.topics) + len(snapshot.subscriptions)
            self._entries_count += len(snapshot.offsets)
            if not (self._entries_count or snapshot.covers or self._uploaded_ns):
                return
            current = await asyncio.to_thread(_fingerprint, snapshot, epoch)
            if self._uploaded is not None and current.structure == self._uploaded.structure:
                is_due = snapshot.taken_ns - self._uploaded_ns >= _PROGRESS_INTERVAL_S * SECOND_NS
                if current == self._uploaded or not (is_due or is_urgent):
                    return
            # A request that fails may still have replaced the object.
            self._uploaded = None
            await self._upload(await asyncio.to_thread(encode_snapshot, snapshot), epoch)
            self._uploaded, self._uploaded_ns = current, snapshot.taken_ns
            self._is_failing = False

    def _capture(self) -> MetadataSnapshot:
        # Covers come first: a restore treats a topic as purged if a covered upload names it and
        # the snapshot does not.
        covers = dict(self._catalogue.covers())
        topics: dict[bytes, bytes] = {}
        offsets = []
        after = None
        while page := self._engine.export_topics(after, _TOPICS_PER_LOCK):
            for (_, topic_id), record, partitions in page:
                topics[topic_id.to_bytes(8, "big")] = record
                offsets += [
                    (topic_id, partition, start, end - end % _END_OFFSET_STEP)
                    for partition, (start, end) in enumerate(partitions)
                    if start or end >= _END_OFFSET_STEP
                ]
            after = page[-1][0]
        subscriptions = load_subscriptions(self._store)
        return MetadataSnapshot(covers, topics, offsets, subscriptions, self._now_ns())

    def _report(self, reason: str) -> None:
        # An unavailable or fenced bucket is already reported by the tier.
        if not self._is_failing and self._epoch() is not None:
            _log.warning(
                "cannot upload the metadata snapshot; a restore would miss recent changes: %s",
                reason,
            )
            self._is_failing = True


def _fingerprint(snapshot: MetadataSnapshot, epoch: int) -> _Fingerprint:
    def digest(*parts: object) -> bytes:
        return hashlib.sha256(msgspec.msgpack.encode(parts)).digest()

    # The epoch counts because another coordinator may have replaced the object in between.
    return _Fingerprint(
        digest(epoch, snapshot.covers, snapshot.topics, list(snapshot.subscriptions)),
        digest(snapshot.offsets, snapshot.subscriptions),
    )
