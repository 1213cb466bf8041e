"""Subscriptions that hold retention, as every replica of the log knows them.

In: their committed records, new topics. Out: floors in the log. Invariants: retention takes nothing here that such a subscription
has not settled, as far as that is committed, whoever serves it; nobody is given anything by these. Source: docs/design/delivery.md.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from sprawl._native import AckSeal, Engine, Subscription
from sprawl.delivery.ack_keys import AckKeys
from sprawl.delivery.live import Watcher, new_native
from sprawl.delivery.records import Partition
from sprawl.delivery.registry import Listed
from sprawl.delivery.shelf import Kept, Rank

_Ahead = dict[tuple[int, Partition], tuple[Subscription, bytes]]


class _Held(NamedTuple):
    """One of them, and by which records it stands where it does."""

    listed: Listed
    native: Subscription
    ranks: dict[Partition, Rank]


class Holders:
    """Made with the node; ``attach`` names who tells of new topics."""

    def __init__(self, engine: Engine) -> None:
        self._engine: Final = engine
        self._watcher: Watcher | None = None
        # Nobody gets an ack id by it.
        self._seal: Final = AckSeal(AckKeys.first().signing_last())
        self._by_number: Final[dict[int, _Held]] = {}
        # Progress in topics that the log has, and a subscription may take in at the end of this tick: of this look, and of the last.
        self._ahead: _Ahead = {}
        self._ahead_before: _Ahead = {}

    def attach(self, watcher: Watcher) -> None:
        """Names who tells of new topics."""
        self._watcher = watcher

    def follow(self, kept: Kept, *, is_late: bool = False) -> None:
        """A subscription has come so far in a partition, unless another record counts; nothing unless it holds.

        What ``is_late`` was read while newer records may have come.
        """
        if (held := self._by_number.get(kept.number)) is None:
            return
        rank, known = kept.rank(held.listed.slot), held.ranks.get(kept.partition)
        if known is None or rank > known or (rank == known and not is_late):
            self._go_on(held.native, kept)
            if rank != (0, False) or held.listed.revision:
                held.ranks[kept.partition] = rank

    def look(self) -> None:
        """Goes on with progress that came in the same tick as its topic; to be called ten times a second."""
        due, self._ahead_before, self._ahead = self._ahead_before, self._ahead, {}
        for (number, partition), (native, progress) in due.items():
            # One that has its place has read its records itself.
            if (held := self._by_number.get(number)) is not None and held.native is native:
                native.follow(*partition, progress)

    def _go_on(self, native: Subscription, kept: Kept) -> None:
        native.follow(*kept.partition, kept.progress)
        place = kept.number, kept.partition
        self._ahead.pop(place, None)
        self._ahead_before.pop(place, None)
        if not native.serves(kept.partition) and self._engine.is_known(kept.partition[0]):
            self._ahead[place] = native, kept.progress

    def slots(self, number: int) -> Sequence[int]:
        """Those in which a subscription that holds may have records."""
        held = self._by_number.get(number)
        return () if held is None else (held.listed.slot, *held.native.slots)

    def replace(self, number: int, listed: Listed | None) -> bool:
        """The subscription with this id is so from now on; None: there is none.

        True where its records are to be read, and followed: they lie in many slots, and may have come before it.
        """
        assert self._watcher is not None, "records are committed once a node serves"
        known = self._by_number.get(number)
        if known is not None and known.listed == listed:
            # It was paused, or goes on.
            return False
        before = None if known is None else self._by_number.pop(number).native
        holds = listed is not None and listed.config.hold_retention
        if listed is not None and holds:
            native = new_native(self._engine, self._seal, number, None, listed.config)
            native.hold()
            # One that begins to hold, and is not in parts, has all of its progress written anew.
            for state in () if before is None else before.states():
                native.follow(*state)
            self._by_number[number] = _Held(listed, native, {})
            self._watcher.watch(native, _nothing)
        if before is not None:
            self._watcher.unwatch(before)
            before.let_go()
        return listed is not None and holds and listed.revision > 0


def _nothing() -> None:
    """New messages change nothing; a new topic is held from its first message on."""
