"""Map a partition to its slot and to the offset ranges that it has in the cloud tier."""

from itertools import islice

from sprawl._native import Engine, slot_of
from sprawl.common.native_types import CloudSpan
from sprawl.limits import RETIRE_RANGES_MAX
from sprawl.log.catalogue.segments import Catalogue, CloudRange


class PartitionLocator:
    """Looks up partitions by topic id. The cloud lookups block."""

    def __init__(self, engine: Engine, catalogue: Catalogue | None) -> None:
        self._engine = engine
        self._catalogue = catalogue

    @property
    def has_cloud(self) -> bool:
        """Whether the cloud lookups are available."""
        return self._catalogue is not None

    def slot(self, topic_id: int, partition: int) -> int | None:
        """Return the slot of a partition, or None if its topic has been purged."""
        ((_, name, _),) = self._engine.topics.for_segment([topic_id])
        return None if name is None else slot_of(name, partition)

    def find_cloud_range(
        self, topic_id: int, partition: int, offset: int, since_ns: int
    ) -> CloudRange | None:
        """Return the partition's first cloud range that ends at or after ``offset``, or None.

        If ``since_ns`` is nonzero, ranges appended entirely before that time are skipped.
        """
        assert self._catalogue is not None, "the cloud tier is off"
        slot = self.slot(topic_id, partition)
        if slot is None:
            return None
        return self._catalogue.find(slot, topic_id, partition, offset, since_ns)

    def cloud_range_at(self, topic_id: int, partition: int, offset: int) -> CloudRange | None:
        """Return the cloud range that holds ``offset``, or None, also without a cloud tier."""
        if self._catalogue is None:
            return None
        found = self.find_cloud_range(topic_id, partition, offset, 0)
        return found if found is not None and found.first <= offset else None

    def is_uploaded(self, topic_id: int, partition: int, offset: int) -> bool:
        """Return whether the cloud tier has a partition's offset."""
        return self.cloud_range_at(topic_id, partition, offset) is not None

    def cloud_spans(
        self, topic_id: int, partition: int, offset: int, count_max: int = RETIRE_RANGES_MAX
    ) -> list[CloudSpan]:
        """Return up to ``count_max`` of the partition's cloud spans from ``offset``.

        A span is a group of uploaded records that expire together.
        """
        assert self._catalogue is not None, "the cloud tier is off"
        slot = self.slot(topic_id, partition)
        if slot is None:
            return []
        spans = self._catalogue.spans(slot, topic_id, partition, offset)
        return list(islice(spans, count_max))
