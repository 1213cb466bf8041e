"""Upload the reservations and receipts of HTTP transactions, as the leader of their slots.

A leader uploads all of a slot's records once per epoch, and then those that each sealed window has
changed. Objects are never rewritten, and their keys say when they can be deleted.

These records are not part of a build, because their slots may have no messages.
"""

import asyncio
import hashlib
import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator
from itertools import chain
from typing import Final

from sprawl import background
from sprawl.cloud.commit.manifest_log import ManifestLog
from sprawl.cloud.commit.subscriptions_object import pack_states
from sprawl.cloud.fencing.history import BucketLevel
from sprawl.cloud.plan.interfaces import LocalLog
from sprawl.cloud.plan.permits import Epochs
from sprawl.cloud.store.layout import receipts_key
from sprawl.cloud.store.prefix import Prefix
from sprawl.errors import ObjectDamaged, SprawlError
from sprawl.limits import MIB
from sprawl.log.checkpoint.transaction_keys import KeyRecords, list_key_states, read_key_records
from sprawl.system.clock import SECOND_NS

_log: Final = logging.getLogger("sprawl.log")
_INTERVAL_S: Final = 5.0
_FLUSH_TIMEOUT_S: Final = 3.0
_OBJECT_BYTES: Final = 4 * MIB
# With more changes than this, as in an outage, the next upload has all records instead.
_CHANGES_MAX: Final = 500_000


class ReceiptUploader:
    """Writes ``_sprawl/receipts/``. ``history`` returns "" while this node must not write there."""

    def __init__(
        self,
        log: LocalLog,
        manifests: ManifestLog,
        prefix: Prefix,
        history: Callable[[], Awaitable[str]],
        bucket_level: BucketLevel,
    ) -> None:
        self._state: Final = log.store.state
        self._now_ns: Final = log.now_ns
        self._led_epochs: Final = manifests.led_epochs
        self._prefix: Final = prefix
        self._history: Final = history
        self._bucket_level: Final = bucket_level
        self._lock: Final = asyncio.Lock()
        self._is_failing = False
        self._has_flush_timed_out = False
        # Under this prefix and history id, the bucket has these slots except for ``_changed``.
        self._target: tuple[str, str] | None = None
        self._uploaded_epochs: Epochs = {}
        self._changed: list[bytes] = []

    def track_changes(self, names: Collection[bytes]) -> None:
        """Note the state keys that a sealed window has written."""
        self._changed += names
        if len(self._changed) > _CHANGES_MAX:
            self._target, self._changed = None, []

    async def run(self) -> None:
        """Upload changes until cancelled."""
        await background.every("cloud.receipts", _INTERVAL_S, self._upload_changes)

    async def flush(self) -> None:
        """Upload the changes now. If that fails or is slow, leave them to ``run``."""
        if self._is_failing or self._has_flush_timed_out:
            return
        try:
            async with asyncio.timeout(_FLUSH_TIMEOUT_S):
                await self._upload_changes()
        except SprawlError as error:
            _log.warning("cannot upload the receipts of transactions: %s", error.detail)
        except TimeoutError:
            # Each further flush would delay a commit, and could upload the same records again.
            self._has_flush_timed_out = True

    async def _upload_changes(self) -> None:
        async with self._lock:
            try:
                await self._upload()
            except SprawlError:
                self._is_failing = True
                raise
            self._is_failing = self._has_flush_timed_out = False

    async def _upload(self) -> None:
        if not (history := await self._history()):
            return
        if self._target != (target := (self._prefix.path, history)):
            self._target, self._uploaded_epochs = target, {}
        epochs, changed = self._led_epochs(), self._changed.copy()
        new = {slot for slot, _ in epochs.items() - self._uploaded_epochs.items()}
        if not (new or changed):
            return
        found = chain(
            read_key_records(self._state, changed, epochs.keys() - new),
            chain.from_iterable(
                read_key_records(self._state, names, new)
                for names in list_key_states(self._state, new)
            ),
        )
        objects = (self._encode(history, page) for page in _paginate(found))
        while encoded := await asyncio.to_thread(lambda: next(objects, None)):
            key, data = encoded
            await self._bucket_level.record()
            await self._prefix.put(key, data)
            if await self._prefix.get(key) != data:
                await self._prefix.delete(key)
                raise ObjectDamaged(f"{key} differs from what was uploaded")
        self._uploaded_epochs = epochs
        del self._changed[: len(changed)]

    def _encode(self, history: str, page: list[KeyRecords]) -> tuple[str, bytes]:
        data = pack_states(sorted(record for one in page for record in one.records))
        expiry_ns = self._now_ns() + max(one.retention_s for one in page) * SECOND_NS
        return receipts_key(history, expiry_ns, hashlib.sha256(data).digest()), data


def _paginate(found: Iterable[KeyRecords]) -> Iterator[list[KeyRecords]]:
    """Group records into pages, in each of which retention differs by less than a factor of two."""
    pages: dict[int, tuple[list[KeyRecords], int]] = {}
    for one in found:
        page, size = pages.pop(one.retention_s.bit_length(), ([], 0))
        page.append(one)
        size += sum(len(key) + len(value) for key, value in one.records)
        if size >= _OBJECT_BYTES:
            yield page
        else:
            pages[one.retention_s.bit_length()] = page, size
    yield from (page for page, _ in pages.values())
