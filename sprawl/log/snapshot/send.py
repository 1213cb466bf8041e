"""Serve a full copy of the log to another node, as pages of the three raw databases.

From ``begin`` until the receiver goes idle, windows are deleted or cleaned only if space runs low.
If the oldest windows are deleted anyway, a second pass over the state records sends their
checkpoint. Any other change fails the transfer. The copy ends with a window that includes
everything appended before ``seal``. See docs/design/replication.md.
"""

from bisect import bisect_left
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial

from sprawl.clock import SECOND_NS, Clock
from sprawl.errors import SprawlError, Unavailable
from sprawl.limits import COPY_HOLD_S, COPY_PAGE_BYTES, COPY_REST_S
from sprawl.log.catalogue import COVER_STATE
from sprawl.log.checkpoint import TOPIC_STATE, is_of_subscriptions, subscriptions_end
from sprawl.log.pool import Run
from sprawl.log.store import CUT_STATE, Database, LogStore, cut_piece
from sprawl.log.windows import Window, Windows

Entry = tuple[bytes, bytes]
"""A raw key-value pair."""


@dataclass(slots=True)
class _Loan:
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


class Lending:
    """Tracks outgoing snapshot transfers by receiver.

    ``seal`` seals everything appended so far and returns the end position. Its argument may
    re-append uncommitted entries, which are then left out.
    """

    def __init__(
        self,
        store: LogStore,
        windows: Windows,
        *,
        run: Run,
        seal: Callable[[Callable[[], bool]], Awaitable[int]],
        time_state: Callable[[], Mapping[bytes, bytes]],
        clock: Clock,
    ) -> None:
        self._store = store
        self._windows = windows
        self._run = run
        self._seal = seal
        self._time_state = time_state
        self._clock = clock
        self._loans: dict[str, _Loan] = {}
        self._until_ns = 0

    @property
    def is_lent(self) -> bool:
        """Whether a transfer currently suspends the deletion and cleaning of windows."""
        return self._clock.monotonic_ns() < self._until_ns

    async def begin(self, who: str) -> int:
        """Start or restart a transfer to ``who``. Return the subscription checkpoint position.

        Raises Unavailable during a transfer to another node, because each receiver goes offline to
        install its copy.
        """
        if not self.is_lent:
            self._loans.clear()
        if self._loans.keys() - {who}:
            raise Unavailable("another node copies the log now", retry_after_s=1)
        self._hold()
        # Wait for any cleaning or deletion in progress.
        async with self._windows.rewriting:
            loan = self._loans[who] = _Loan(self._windows.all)
            loan.cut_lsn = await self._run(self._store.cut_lsn)
        loan.fixed = await self._run(partial(self._named, COVER_STATE))
        loan.topics = frozenset(await self._run(partial(self._store.state_names, TOPIC_STATE)))
        loan.settled_lsn = await self._run(partial(subscriptions_end, self._store))
        return loan.settled_lsn

    async def seal(self, who: str, carry: Callable[[], bool]) -> int:
        """Fix and return the end position of the copy. ``carry`` re-appends uncommitted entries."""
        with self._loan(who) as loan:
            end_lsn = await self._seal(carry)
            self._require_rest(loan)
            loan.end_lsn, loan.windows = end_lsn, self._windows.all
            return end_lsn

    def windows_of(self, who: str) -> Sequence[Window]:
        """Return the windows of a copy that are still in the log, and extend its hold."""
        with self._loan(who) as loan:
            self._require_rest(loan)
            return [window for window in self._windows.all if window.end_lsn <= loan.end_lsn]

    async def entries(self, who: str, database: Database, after: bytes) -> Sequence[Entry]:
        """Return the next page of ``database`` after key ``after``, or [] at the end.

        The receiver requests the state records again after the other databases, to get the
        checkpoints of windows deleted meanwhile. Raises Unavailable if the copied data has changed.
        """
        with self._loan(who) as loan:
            is_last = database == "state" and loan.end_lsn > 0
            if is_last and not after and not await self._tell_cut(loan):
                return []
            if database == "state":
                found = await self._run(partial(self._states, after, loan.fixed, is_last=is_last))
            else:
                found = await self._run(
                    partial(self._store.entries, database, after, COPY_PAGE_BYTES)
                )
            self._require_rest(loan)
            if database == "state":
                return found
            if database == "index":
                # An index key starts with the first position of its window.
                return [one for one in found if int.from_bytes(one[0][:8], "big") < loan.end_lsn]
            pieces = (cut_piece(key, value, loan.end_lsn) for key, value in found)
            return [piece for piece in pieces if piece is not None]

    async def end(self, who: str) -> Mapping[bytes, bytes]:
        """Finish a transfer and return the current node time as a state record."""
        with self._loan(who) as loan:
            async with self._windows.rewriting:
                self._require_rest(loan)
                if not loan.knows_cut and await self._run(self._store.cut_lsn) != loan.cut_lsn:
                    raise _changed()
        self._loans.pop(who, None)
        self._hold(COPY_REST_S)
        return self._time_state()

    async def _tell_cut(self, loan: _Loan) -> bool:
        """Fix the start position of the copy.

        Return True if windows were deleted since ``begin``.
        """
        async with self._windows.rewriting:
            self._require_rest(loan)
            cut_lsn = await self._run(self._store.cut_lsn)
            cut = await self._run(partial(self._named, CUT_STATE))
        loan.fixed = await self._run(partial(self._named, COVER_STATE)) | cut
        loan.knows_cut = True
        if cut_lsn == loan.cut_lsn:
            return False
        if loan.topics.difference(await self._run(partial(self._store.state_names, TOPIC_STATE))):
            # A topic was purged and its deletion record may be gone, so the copy would resurrect
            # it.
            raise _changed()
        return True

    def _named(self, prefix: bytes) -> dict[bytes, bytes]:
        """Return the raw state records whose keys start with ``prefix``."""
        states: dict[bytes, bytes] = {}
        after = prefix[:-1]
        while found := self._store.entries("state", after, COPY_PAGE_BYTES):
            after = found[-1][0]
            states.update(entry for entry in found if entry[0].startswith(prefix))
            if after > prefix and not after.startswith(prefix):
                break
        return states

    def _states(self, after: bytes, fixed: Mapping[bytes, bytes], *, is_last: bool) -> list[Entry]:
        """Return the next page of state records, substituting the ``fixed`` values.

        Cloud coverage is frozen because a newer value could refer to manifests whose keys were
        already passed. Recovery finds those in the windows, unless the coverage says that they are
        applied. The last pass omits subscription records, which may be newer than the copied
        windows.
        """
        while found := self._store.entries("state", after, COPY_PAGE_BYTES):
            after = found[-1][0]
            kept = [
                (key, fixed.get(key, value))
                for key, value in found
                if (key in fixed or not key.startswith(COVER_STATE))
                and not (is_last and is_of_subscriptions(key))
            ]
            if kept:
                return kept
        return []

    def _hold(self, seconds: int = COPY_HOLD_S) -> None:
        self._until_ns = self._clock.monotonic_ns() + seconds * SECOND_NS

    @contextmanager
    def _loan(self, who: str) -> Iterator[_Loan]:
        """Yield the transfer to ``who``. An error aborts it, so that another node can start one."""
        is_lent = self.is_lent
        self._hold()
        if who not in self._loans or not is_lent:
            raise Unavailable(f"no copy of the log for {who} is under way", retry_after_s=1)
        loan = self._loans[who]
        try:
            yield loan
        except SprawlError:
            # The receiver may have restarted the transfer meanwhile.
            if self._loans.get(who) is loan:
                del self._loans[who]
            raise

    def _require_rest(self, loan: _Loan) -> None:
        """Raise Unavailable if windows have changed in a way that invalidates the transfer.

        When space is low, windows are deleted and cleaned even during a transfer. Only deletion of
        the oldest is tolerated, and one of the original windows must remain, so that everything not
        yet checkpointed is still in the copy.
        """
        windows = self._windows.all
        first_lsn = windows[0].first_lsn if windows else loan.cut_lsn
        gone = bisect_left(loan.windows, first_lsn, key=lambda window: window.first_lsn)
        rest = loan.windows[gone:]
        if loan.cut_lsn < first_lsn >= loan.settled_lsn or windows[: len(rest)] != rest:
            raise _changed()
        # Cleaning a later window checkpoints state from beyond the end of the copy.
        if loan.end_lsn and any(window.cleaned_bytes for window in windows[len(rest) :]):
            raise _changed()


def _changed() -> Unavailable:
    return Unavailable("a part of what is copied has changed or gone", retry_after_s=1)
