"""Serve a full copy of the log for a backup, as pages of the three raw databases.

From ``begin`` until the receiver goes idle, windows are deleted or cleaned only if space runs low.
If the oldest windows are deleted anyway, a second pass over the state records sends their
checkpoint. Any other change fails the transfer. The copy ends with a window that includes
everything appended before ``seal``.
"""

from bisect import bisect_left
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial

from sprawl.clock import SECOND_NS, Clock
from sprawl.errors import SprawlError, Unavailable
from sprawl.limits import SNAPSHOT_HOLD_S, SNAPSHOT_PAGE_BYTES
from sprawl.log.catalogue.segments import COVER_STATE
from sprawl.log.index.checkpoint import TOPIC_STATE, is_subscription_state, subscriptions_end
from sprawl.log.index.windows import Window, Windows
from sprawl.log.store.log_store import CUT_STATE, Database, LogStore, truncate_fragment
from sprawl.log.store.read_pool import Run

Entry = tuple[bytes, bytes]
"""A raw key-value pair."""


@dataclass(slots=True)
class _Transfer:
    """One transfer, which covers ``windows`` and, once sealed, ends at ``end_lsn``.

    ``cut_lsn``, ``settled_lsn`` and ``topics`` hold the log start, the subscription checkpoint
    position and the topic state keys at ``begin``. ``fixed`` holds state records that are sent with
    frozen values: the cloud coverage and the log start. ``knows_cut`` is set once the receiver has
    been sent the deletions made during the transfer.
    """

    windows: tuple[Window, ...]
    cut_lsn: int = 0
    settled_lsn: int = 0
    end_lsn: int = 0
    fixed: Mapping[bytes, bytes] = field(default_factory=dict)
    knows_cut: bool = False
    topics: frozenset[bytes] = frozenset()


class SnapshotSender:
    """Serves one transfer at a time.

    ``seal`` seals everything appended so far and returns the end position.
    """

    def __init__(
        self,
        store: LogStore,
        windows: Windows,
        *,
        run: Run,
        seal: Callable[[], Awaitable[int]],
        time_state: Callable[[], Mapping[bytes, bytes]],
        clock: Clock,
    ) -> None:
        self._store = store
        self._windows = windows
        self._run = run
        self._seal = seal
        self._time_state = time_state
        self._clock = clock
        self._current: _Transfer | None = None
        self._until_ns = 0

    @property
    def is_pinned(self) -> bool:
        """Whether a transfer currently suspends the deletion and cleaning of windows."""
        return self._clock.monotonic_ns() < self._until_ns

    async def begin(self) -> int:
        """Start or restart the transfer. Return the subscription checkpoint position."""
        self._extend_pin()
        # Wait for any cleaning or deletion in progress.
        async with self._windows.rewriting:
            transfer = self._current = _Transfer(self._windows.all)
            transfer.cut_lsn = await self._run(self._store.cut_lsn)
        transfer.fixed = await self._run(partial(self._states_with_prefix, COVER_STATE))
        transfer.topics = frozenset(await self._run(partial(self._store.state_names, TOPIC_STATE)))
        transfer.settled_lsn = await self._run(partial(subscriptions_end, self._store))
        return transfer.settled_lsn

    async def seal(self) -> int:
        """Seal everything appended so far, and return the position at which the snapshot ends."""
        with self._transfer() as transfer:
            end_lsn = await self._seal()
            self._require_unchanged(transfer)
            transfer.end_lsn, transfer.windows = end_lsn, self._windows.all
            return end_lsn

    async def entries(self, database: Database, after: bytes) -> Sequence[Entry]:
        """Return the next page of ``database`` after key ``after``, or [] at the end.

        The receiver requests the state records again after the other databases, to get the
        checkpoints of windows deleted meanwhile. Raises Unavailable if the copied data has changed.
        """
        with self._transfer() as transfer:
            is_last = database == "state" and transfer.end_lsn > 0
            if is_last and not after and not await self._freeze_log_start(transfer):
                return []
            if database == "state":
                found = await self._run(
                    partial(self._states, after, transfer.fixed, is_last=is_last)
                )
            else:
                found = await self._run(
                    partial(self._store.entries, database, after, SNAPSHOT_PAGE_BYTES)
                )
            self._require_unchanged(transfer)
            if database == "state":
                return found
            if database == "index":
                # An index key starts with the first position of its window.
                return [
                    one for one in found if int.from_bytes(one[0][:8], "big") < transfer.end_lsn
                ]
            pieces = (truncate_fragment(key, value, transfer.end_lsn) for key, value in found)
            return [piece for piece in pieces if piece is not None]

    async def end(self) -> Mapping[bytes, bytes]:
        """Finish a transfer and return the current node time as a state record."""
        with self._transfer() as transfer:
            async with self._windows.rewriting:
                self._require_unchanged(transfer)
                if (
                    not transfer.knows_cut
                    and await self._run(self._store.cut_lsn) != transfer.cut_lsn
                ):
                    raise _changed()
        self._current = None
        return self._time_state()

    async def _freeze_log_start(self, transfer: _Transfer) -> bool:
        """Fix the start position of the copy.

        Return True if windows were deleted since ``begin``.
        """
        async with self._windows.rewriting:
            self._require_unchanged(transfer)
            cut_lsn = await self._run(self._store.cut_lsn)
            cut = await self._run(partial(self._states_with_prefix, CUT_STATE))
        transfer.fixed = await self._run(partial(self._states_with_prefix, COVER_STATE)) | cut
        transfer.knows_cut = True
        if cut_lsn == transfer.cut_lsn:
            return False
        if transfer.topics.difference(
            await self._run(partial(self._store.state_names, TOPIC_STATE))
        ):
            # A topic was purged and its deletion record may be gone, so the copy would resurrect
            # it.
            raise _changed()
        return True

    def _states_with_prefix(self, prefix: bytes) -> dict[bytes, bytes]:
        """Return the raw state records whose keys start with ``prefix``."""
        states: dict[bytes, bytes] = {}
        after = prefix[:-1]
        while found := self._store.entries("state", after, SNAPSHOT_PAGE_BYTES):
            after = found[-1][0]
            states.update(entry for entry in found if entry[0].startswith(prefix))
            if after > prefix and not after.startswith(prefix):
                break
        return states

    def _states(self, after: bytes, fixed: Mapping[bytes, bytes], *, is_last: bool) -> list[Entry]:
        """Return the state records that follow key ``after``, substituting the ``fixed`` values.

        Each slot's last uploaded sequence is frozen, because a newer value could refer to manifests
        whose keys were already passed. Recovery would then wrongly treat those as applied. The
        final pass (``is_last``) omits subscription records, which may be newer than the copied
        windows.
        """
        while found := self._store.entries("state", after, SNAPSHOT_PAGE_BYTES):
            after = found[-1][0]
            kept = [
                (key, fixed.get(key, value))
                for key, value in found
                if (key in fixed or not key.startswith(COVER_STATE))
                and not (is_last and is_subscription_state(key))
            ]
            if kept:
                return kept
        return []

    def _extend_pin(self) -> None:
        self._until_ns = self._clock.monotonic_ns() + SNAPSHOT_HOLD_S * SECOND_NS

    @contextmanager
    def _transfer(self) -> Iterator[_Transfer]:
        """Yield the current transfer. An error aborts it."""
        is_pinned = self.is_pinned
        self._extend_pin()
        if self._current is None or not is_pinned:
            raise Unavailable("no snapshot transfer is in progress", retry_after_s=1)
        transfer = self._current
        try:
            yield transfer
        except SprawlError:
            # The receiver may have restarted the transfer meanwhile.
            if self._current is transfer:
                self._current = None
            raise

    def _require_unchanged(self, transfer: _Transfer) -> None:
        """Raise Unavailable if windows have changed in a way that invalidates the transfer.

        When space is low, windows are deleted and cleaned even during a transfer. Only deletion of
        the oldest is tolerated, and one of the original windows must remain, so that everything not
        yet checkpointed is still in the copy.
        """
        windows = self._windows.all
        first_lsn = windows[0].first_lsn if windows else transfer.cut_lsn
        gone = bisect_left(transfer.windows, first_lsn, key=lambda window: window.first_lsn)
        rest = transfer.windows[gone:]
        if transfer.cut_lsn < first_lsn >= transfer.settled_lsn or windows[: len(rest)] != rest:
            raise _changed()
        # Cleaning a later window checkpoints state from beyond the end of the copy.
        if transfer.end_lsn and any(window.cleaned_bytes for window in windows[len(rest) :]):
            raise _changed()


def _changed() -> Unavailable:
    return Unavailable("the log was cleaned or truncated during the transfer", retry_after_s=1)
