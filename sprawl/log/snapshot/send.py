"""The log as another node copies it, so that it can go on with the same one.

In: questions of nodes, one after another. Out: entries of the three databases as they lie there.
Invariants: from ``begin`` on nothing is dropped or cleaned until nobody has asked for a while, but for want
of room; where the oldest windows went, the last states tell what is left of them; where another one changed, the
copy is refused; what is given ends with a window that has all that was there when it was sealed. Runs on the loop,
reads on pool threads. Source: docs/design/replication.md.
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
"""Key and value of a database."""


@dataclass(slots=True)
class _Loan:
    """What a node is given: these windows, all of them once they are sealed, up to an end.

    ``cut_lsn`` is where they began at the begin, ``settled_lsn`` from where on they tell more of subscriptions than
    states. ``fixed`` are states that are given as they were: what the cloud has, and where the copy begins. It
    ``knows_cut`` once it has been told what went meanwhile. ``topics`` are the names of their states at the begin.
    """

    windows: tuple[Window, ...]
    cut_lsn: int = 0
    settled_lsn: int = 0
    end_lsn: int = 0
    fixed: Mapping[bytes, bytes] = field(default_factory=dict)
    knows_cut: bool = False
    topics: frozenset[bytes] = frozenset()


class Lending:
    """All copies that are under way, by who makes them.

    ``seal`` returns where the windows end once they have everything that was appended until now, but for what was appended again
    since, by the function that it is given.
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
        """Whether nothing may be dropped or cleaned now."""
        return self._clock.monotonic_ns() < self._until_ns

    async def begin(self, who: str) -> int:
        """Begins a copy anew; gives the position from which on windows tell more of subscriptions than states.

        Raises Unavailable while another node makes one: a replica is missing when it begins with it.
        """
        if not self.is_lent:
            self._loans.clear()
        if self._loans.keys() - {who}:
            raise Unavailable("another node copies the log now", retry_after_s=1)
        self._hold()
        # A window that is being cleaned or dropped is so before this goes on.
        async with self._windows.rewriting:
            loan = self._loans[who] = _Loan(self._windows.all)
            loan.cut_lsn = await self._run(self._store.cut_lsn)
        loan.fixed = await self._run(partial(self._named, COVER_STATE))
        loan.topics = frozenset(await self._run(partial(self._store.state_names, TOPIC_STATE)))
        loan.settled_lsn = await self._run(partial(subscriptions_end, self._store))
        return loan.settled_lsn

    async def seal(self, who: str, carry: Callable[[], bool]) -> int:
        """Ends what is copied here; gives that position. ``carry`` appends again what is not committed, where it can."""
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
        """The next ones behind a key; none at the end. Raises Unavailable once something has changed.

        States are asked for once more behind the others: then there are those that tell what went meanwhile.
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
                # A key begins with where its window does.
                return [one for one in found if int.from_bytes(one[0][:8], "big") < loan.end_lsn]
            pieces = (cut_piece(key, value, loan.end_lsn) for key, value in found)
            return [piece for piece in pieces if piece is not None]

    async def end(self, who: str) -> Mapping[bytes, bytes]:
        """Ends a copy; gives the state of the time by now."""
        with self._loan(who) as loan:
            async with self._windows.rewriting:
                self._require_rest(loan)
                if not loan.knows_cut and await self._run(self._store.cut_lsn) != loan.cut_lsn:
                    raise _changed()
        self._loans.pop(who, None)
        self._hold(COPY_REST_S)
        return self._time_state()

    async def _tell_cut(self, loan: _Loan) -> bool:
        """Fixes where the copy begins, which has all windows from there on; False where none has gone."""
        async with self._windows.rewriting:
            self._require_rest(loan)
            cut_lsn = await self._run(self._store.cut_lsn)
            cut = await self._run(partial(self._named, CUT_STATE))
        loan.fixed = await self._run(partial(self._named, COVER_STATE)) | cut
        loan.knows_cut = True
        if cut_lsn == loan.cut_lsn:
            return False
        if loan.topics.difference(await self._run(partial(self._store.state_names, TOPIC_STATE))):
            # It was forgotten meanwhile, and what told of its deletion may have gone: it would live on in the copy.
            raise _changed()
        return True

    def _named(self, prefix: bytes) -> dict[bytes, bytes]:
        """The states whose names begin so."""
        states: dict[bytes, bytes] = {}
        after = prefix[:-1]
        while found := self._store.entries("state", after, COPY_PAGE_BYTES):
            after = found[-1][0]
            states.update(entry for entry in found if entry[0].startswith(prefix))
            if after > prefix and not after.startswith(prefix):
                break
        return states

    def _states(self, after: bytes, fixed: Mapping[bytes, bytes], *, is_last: bool) -> list[Entry]:
        """The next states, with those that are fixed.

        A later cover may name pieces of which the copy has passed the place. What was recorded since is in
        the windows, and a start finds it there unless a cover says that it is known. The last ones are read
        when the log has gone on: what windows of the copy tell of subscriptions may be older, and holds.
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
        """What a node is given; it is given nothing more once this fails, and another one may copy the log."""
        is_lent = self.is_lent
        self._hold()
        if who not in self._loans or not is_lent:
            raise Unavailable(f"no copy of the log for {who} is under way", retry_after_s=1)
        loan = self._loans[who]
        try:
            yield loan
        except SprawlError:
            # It may have begun anew meanwhile.
            if self._loans.get(who) is loan:
                del self._loans[who]
            raise

    def _require_rest(self, loan: _Loan) -> None:
        """Where there is no room, windows go and are cleaned, whoever copies them: the oldest ones may go.

        One that was there at the begin has to stay: the log has not gone by the copy, and all that windows alone tell is there.
        """
        windows = self._windows.all
        first_lsn = windows[0].first_lsn if windows else loan.cut_lsn
        gone = bisect_left(loan.windows, first_lsn, key=lambda window: window.first_lsn)
        rest = loan.windows[gone:]
        if loan.cut_lsn < first_lsn >= loan.settled_lsn or windows[: len(rest)] != rest:
            raise _changed()
        # The last states would tell of what is behind the end of the copy.
        if loan.end_lsn and any(window.cleaned_bytes for window in windows[len(rest) :]):
            raise _changed()


def _changed() -> Unavailable:
    return Unavailable("a part of what is copied has changed or gone", retry_after_s=1)
