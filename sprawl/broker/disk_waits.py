"""Awaitable wrappers for the disk tier's callbacks: syncs, page reads and key lookups.

A mark is a commit sequence number from ``Engine.mark``. Without a disk tier it is 0 and no call
waits.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from sprawl._native import KeyQuery, Page
from sprawl.common.native_types import ReadRequest
from sprawl.delivery.subscriptions.consumer import leader_lost
from sprawl.errors import Unavailable
from sprawl.log.index.windows import KeyMatches

if TYPE_CHECKING:
    from sprawl._hot.listener import Listener

FindKey = Callable[[KeyQuery, int], Awaitable[KeyMatches | None]]
"""Searches the key indexes of the next log windows below a position.

None: no windows remain.
"""

FindCheckpointedKey = Callable[[str], Awaitable[list[tuple[int, int, int]]]]
"""Searches the deduplication checkpoints for an idempotency key."""


class DiskWaits:
    """Lets coroutines wait for syncs and reads of the disk tier."""

    def __init__(
        self,
        find_key: FindKey | None = None,
        find_checkpointed_key: FindCheckpointedKey | None = None,
    ) -> None:
        self._disk_callbacks: Listener | None = None
        self._find_key = find_key
        self._find_checkpointed_key = find_checkpointed_key

    def attach(self, disk: Listener) -> None:
        """Set the source of callbacks. Must be called before the first wait."""
        self._disk_callbacks = disk

    def schedule_tick(self) -> None:
        """End the current tick soon. Only a wait for a mark other than 0 does that by itself."""
        assert self._disk_callbacks is not None, "attach must be called first"
        self._disk_callbacks.schedule_tick()

    async def synced(self, mark: int, *, is_patient: bool = False) -> None:
        """Wait until all writes up to commit sequence ``mark`` are durable.

        Returns at once if ``mark`` is 0. Raises Timeout (``leader_lost``) if leadership changes or
        ``publish_timeout_s`` passes; the outcome is then unknown. ``is_patient`` disables the
        timeout. If the disk is full, the writes become durable once space is available.
        """
        if mark == 0:
            return
        synced: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        def settle(is_durable: bool) -> None:
            if synced.done():
                return
            if is_durable:
                synced.set_result(None)
            else:
                synced.set_exception(leader_lost())

        self.when_synced(mark, settle, is_patient=is_patient)
        await synced

    def when_synced(
        self, mark: int, callback: Callable[[bool], None], *, is_patient: bool = False
    ) -> None:
        """Call ``callback(True)`` once all writes up to commit sequence ``mark`` are durable.

        Passes False after a leader change or timeout. ``is_patient`` disables the timeout.
        """
        if mark == 0:
            callback(True)
            return
        assert self._disk_callbacks is not None, "attach must be called first"
        self._disk_callbacks.when_synced(mark, callback, is_patient)

    def use_key_lookups(self, start: Callable[[], None]) -> None:
        """Call ``start`` after each tick in which publishes wait for a lookup of their keys."""
        assert self._disk_callbacks is not None, "attach must be called first"
        self._disk_callbacks.use_key_lookups(start)

    def key_lookup_finished(self) -> None:
        """Retry the publishes that wait for a lookup of idempotency keys."""
        assert self._disk_callbacks is not None, "attach must be called first"
        self._disk_callbacks.key_lookup_finished()

    async def key_lookup(self) -> None:
        """Wait until a lookup or check of idempotency keys finishes. One must be pending."""
        assert self._disk_callbacks is not None, "attach must be called first"
        finished = asyncio.Event()
        self._disk_callbacks.after_key_lookup(finished.set)
        await finished.wait()

    async def find_key(self, query: KeyQuery, below_lsn: int) -> KeyMatches | None:
        """Search the key index of the next part of the disk log below position ``below_lsn``.

        Returns the matches as (topic id, partition, offset) and the position to continue from, or
        None if nothing remains or there is no disk tier.
        """
        return None if self._find_key is None else await self._find_key(query, below_lsn)

    async def find_checkpointed_key(self, key: str) -> list[tuple[int, int, int]]:
        """Return (topic id, partition, offset) of a key's matches in deduplication checkpoints."""
        return [] if self._find_checkpointed_key is None else await self._find_checkpointed_key(key)

    async def page(self, want: ReadRequest) -> Page:
        """Read the log page described by ``want``. Raises Unavailable if the read fails."""
        assert self._disk_callbacks is not None, "attach must be called first"
        read: asyncio.Future[Page | None] = asyncio.get_running_loop().create_future()
        self._disk_callbacks.read_page(
            want, lambda page: None if read.done() else read.set_result(page)
        )
        page = await read
        if page is None:
            raise _unreadable_error()
        return page

    async def fetch(self, reader: object) -> bool:
        """Load the page that a reader needs, or return False if it needs none. Raises Unavailable."""
        assert self._disk_callbacks is not None, "attach must be called first"
        read: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        if not self._disk_callbacks.fetch(
            reader, lambda ok: None if read.done() else read.set_result(ok)
        ):
            return False
        if not await read:
            raise _unreadable_error()
        return True


def _unreadable_error() -> Unavailable:
    return Unavailable("the disk tier cannot be read now", retry_after_s=1)
