"""Records of the parts of subscriptions that nobody serves at the moment.

In: records of the slots that a node serves, parts that end. Out: where a part goes on. Invariant: of a partition the record
with the highest revision counts, and of equal ones that in its own slot. Source: docs/design/subscription-parts.md.
"""

from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from sprawl.delivery.records import Partition, progress_keys, progress_of

Rank = tuple[int, bool]
"""Revision of a record, and whether it lies in another slot than that of the name."""


class Kept(NamedTuple):
    """What a slot says of one subscription in one partition."""

    number: int
    slot: int
    partition: Partition
    revision: int
    progress: bytes
    leases: bytes = b""

    def rank(self, name_slot: int) -> Rank:
        """Of two the higher one counts."""
        return self.revision, self.slot != name_slot


def kept_in(slot: int, records: Mapping[bytes, bytes]) -> Iterator[Kept]:
    """The progress among the records of a slot."""
    for key, value in records.items():
        if (found := progress_of(key, value)) is not None:
            number, partition, revision, progress = found
            leases = records.get(progress_keys(number, partition)[-1], b"")
            yield Kept(number, slot, partition, revision, progress, leases)


def counting(found: Iterable[Kept], name_slot: int) -> list[Kept]:
    """Of each partition the record that counts; of two with one rank the later one."""
    ranked = sorted(found, key=lambda kept: kept.rank(name_slot))
    return list({kept.partition: kept for kept in ranked}.values())


class Shelf:
    """By subscription."""

    def __init__(self) -> None:
        self._kept: Final[dict[int, dict[tuple[int, Partition], Kept]]] = {}

    def __contains__(self, number: int) -> bool:
        return number in self._kept

    def __iter__(self) -> Iterator[int]:
        return iter(tuple(self._kept))

    def put(self, found: Iterable[Kept]) -> None:
        """Keeps these, in place of those of their slots and partitions with no higher revision."""
        for kept in found:
            of, place = self._kept.setdefault(kept.number, {}), (kept.slot, kept.partition)
            if place not in of or of[place].revision <= kept.revision:
                of[place] = kept

    def of(self, number: int) -> Iterable[Kept]:
        """Those of a subscription."""
        return self._kept.get(number, {}).values()

    def take(self, number: int, is_meant: Callable[[Kept], bool] = lambda _: True) -> list[Kept]:
        """Some of a subscription, which are here no more then."""
        of = self._kept.get(number, {})
        taken = [of.pop(place) for place, kept in tuple(of.items()) if is_meant(kept)]
        if not of:
            self._kept.pop(number, None)
        return taken

    def give_up(self, slots: Container[int]) -> None:
        """Another node has these slots, and reads their records itself."""
        for number in self:
            self.take(number, lambda kept: kept.slot in slots)
