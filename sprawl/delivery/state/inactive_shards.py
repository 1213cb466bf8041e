"""Progress of shards that are not currently running, kept so that they can resume.

For each partition, the record with the highest revision wins. On a tie, the record in the
partition's slot wins over the start position in the owner's slot.
"""

from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from sprawl._native import bundle_progress, progress_page_numbers
from sprawl.delivery.state.records import (
    Partition,
    config_key,
    page_key,
    progress_keys,
    progress_of,
    progress_pages,
)

Rank = tuple[int, bool]
"""A record's revision, and whether it is stored outside the owner's slot."""


class SavedProgress(NamedTuple):
    """One subscription's progress and leases in one partition, as stored in ``slot``.

    ``number`` is the subscription's id, and ``revision`` the configuration version that wrote it.
    """

    number: int
    slot: int
    partition: Partition
    revision: int
    progress: bytes
    leases: bytes = b""

    def rank(self, name_slot: int) -> Rank:
        """Return the record's precedence among those of its partition. The higher rank wins.

        ``name_slot`` is the slot that the subscription's name hashes to. It stores start positions,
        which lose against progress of the same revision in another slot.
        """
        return self.revision, self.slot != name_slot

    def record_keys(self) -> list[bytes]:
        """Return the keys of the records in ``slot`` that this progress stands for."""
        pages = progress_page_numbers(self.progress)
        keys = progress_keys(self.number, self.partition)
        return keys + [page_key(self.number, self.partition, page) for page in pages]


class SavedPages(NamedTuple):
    """The progress pages of one subscription and partition by number, as stored in ``slot``."""

    number: int
    slot: int
    partition: Partition
    pages: dict[int, bytes]

    def record_keys(self) -> list[bytes]:
        """Return the keys of the pages."""
        return [page_key(self.number, self.partition, page) for page in self.pages]


Saved = SavedProgress | SavedPages


def progress_in_slot(slot: int, records: Mapping[bytes, bytes]) -> Iterator[SavedProgress]:
    """Yield the per-partition progress among a slot's ``$sys.subscriptions`` records."""
    for key, value in records.items():
        if (found := progress_of(key, value)) is not None:
            number, partition, revision, progress = found
            leases = records.get(progress_keys(number, partition)[-1], b"")
            yield SavedProgress(number, slot, partition, revision, progress, leases)


def effective_progress(found: Iterable[SavedProgress], name_slot: int) -> list[SavedProgress]:
    """Choose the record that each partition of a subscription resumes from.

    The highest ``SavedProgress.rank`` wins, then the later record. ``name_slot`` is the slot that
    the subscription's name hashes to.
    """
    ranked = sorted(found, key=lambda saved: saved.rank(name_slot))
    return list({saved.partition: saved for saved in ranked}.values())


class InactiveShards:
    """Per-partition progress of subscriptions that this node is not running now, by id."""

    def __init__(self) -> None:
        self._progress_by_subscription: Final[
            dict[int, dict[tuple[int, Partition], SavedProgress]]
        ] = {}
        # Kept apart, because the record that names them may be in the owner's slot.
        self._pages_by_subscription: Final[dict[int, dict[Partition, SavedPages]]] = {}

    def __contains__(self, number: int) -> bool:
        return number in self._progress_by_subscription or number in self._pages_by_subscription

    def __iter__(self) -> Iterator[int]:
        return iter(tuple(self._progress_by_subscription | self._pages_by_subscription))

    def put(self, found: Iterable[SavedProgress]) -> None:
        """Store progress, unless the slot and partition have some from a newer configuration."""
        for saved in found:
            of, place = (
                self._progress_by_subscription.setdefault(saved.number, {}),
                (saved.slot, saved.partition),
            )
            if place not in of or of[place].revision <= saved.revision:
                of[place] = saved

    def load(self, slot: int, records: Mapping[bytes, bytes]) -> None:
        """Keep a slot's progress pages, and its progress of subscriptions that other slots own."""
        found = progress_in_slot(slot, records)
        self.put(one for one in found if config_key(one.number) not in records)
        for (number, partition), pages in progress_pages(records).items():
            saved = SavedPages(number, slot, partition, pages)
            self._pages_by_subscription.setdefault(number, {})[partition] = saved

    def with_pages(self, saved: SavedProgress) -> bytes:
        """Return progress together with the stored pages of its partition."""
        found = self._pages_by_subscription.get(saved.number, {}).get(saved.partition)
        return saved.progress if found is None else bundle_progress(saved.progress, found.pages)

    def of(self, number: int) -> Iterable[SavedProgress]:
        """Return the saved progress of the subscription with id ``number``."""
        return self._progress_by_subscription.get(number, {}).values()

    def take(self, number: int, predicate: Callable[[Saved], bool] = lambda _: True) -> list[Saved]:
        """Remove and return what is saved of subscription ``number`` that ``predicate`` accepts."""
        return [
            *_take(self._progress_by_subscription, number, predicate),
            *_take(self._pages_by_subscription, number, predicate),
        ]

    def unload(self, slots: Container[int]) -> None:
        """Drop the records of slots that moved to another node."""
        for number in self:
            self.take(number, lambda saved: saved.slot in slots)


def _take[K, S](
    by_subscription: dict[int, dict[K, S]], number: int, predicate: Callable[[S], bool]
) -> list[S]:
    of = by_subscription.get(number, {})
    taken = [of.pop(place) for place, saved in tuple(of.items()) if predicate(saved)]
    if not of:
        by_subscription.pop(number, None)
    return taken
