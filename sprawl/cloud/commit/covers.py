"""Combine the sequence ranges of builds, and ask which segments the slots have in them."""

from collections.abc import Iterable

from sprawl.cloud.commit.slot_leaders import SlotLeaders
from sprawl.cloud.commit.slot_requests import ListSequences, SlotReport
from sprawl.log.catalogue.manifest_records import SequenceRange


def join_covers(covers: Iterable[SequenceRange]) -> list[SequenceRange]:
    """Return one range for each slot that spans all of its ``covers``, sorted by slot."""
    joined: dict[int, SequenceRange] = {}
    for cover in covers:
        slot, epoch, first, last = cover
        _, known_epoch, known_first, known_last = joined.get(slot, cover)
        joined[slot] = slot, max(epoch, known_epoch), min(first, known_first), max(last, known_last)
    return sorted(joined.values())


async def list_covered(
    leaders: SlotLeaders, covers: Iterable[SequenceRange], epoch: int | None
) -> SlotReport:
    """Report ``sequences`` and ``segments`` within one cover per slot."""
    ranges = {slot: (first, last) for slot, _, first, last in covers}
    return await leaders.require(ListSequences(ranges), epoch, ranges)
