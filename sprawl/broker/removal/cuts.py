"""Find how far one retention limit reaches into a led partition, if nothing is held.

The engine runs the code that enforces the limit. This module reads the indexes that it asks for.
"""

from typing import Final, NamedTuple

from sprawl._native import Engine
from sprawl.broker.interests.counts import Messages
from sprawl.broker.operations.requests.previews import Bounds, Limit
from sprawl.broker.timestamps.retention import find_expired_end
from sprawl.broker.timestamps.service import Timestamps
from sprawl.broker.topics.retention import Retention
from sprawl.common.native_types import CloudSpan
from sprawl.delivery.state.records import Partition
from sprawl.log.read.lookups import LogLookups, StoredBatches

# The indexed batches and cloud spans that one cut reads. Beyond them, its result is a pair of bounds.
_BATCHES_MAX: Final = 512
_SPANS_MAX: Final = 32


class Cut(NamedTuple):
    """The log start offset that a limit calls for.

    A count limit removes at most ``messages_max``, and a size limit at least ``excess_bytes``.
    """

    offset: Bounds = Bounds()
    messages_max: int | None = None
    excess_bytes: int = 0


class Cuts(NamedTuple):
    """Finds cuts. ``lookups`` is None on a node without a disk tier. The methods raise Unavailable."""

    engine: Engine
    timestamps: Timestamps
    lookups: LogLookups | None

    async def open_messages(self, partition: Partition) -> Messages:
        """Return a partition's messages, with the error of its total in the cloud tier."""
        if (
            self.lookups is None
            or (start := self.engine.partitions.estimated_cloud_start(partition)) is None
        ):
            return Messages(self.engine, partition)
        return Messages(self.engine, partition, await self.lookups.cloud_error(*partition, start))

    async def find(
        self,
        messages: Messages,
        retention: Retention,
        limit: Limit,
        at_ns: int,
        *,
        is_eventual: bool = False,
    ) -> Cut:
        """Return the cut of one of the limits in ``retention``, at a time.

        With ``is_eventual``, open transactions count as committed, and a promotion's grace period as over.
        """
        limits = (
            retention.age_s * (limit == "age"),
            retention.bytes_max * (limit == "size"),
            retention.is_bytes_minimum,
            retention.count_max * (limit == "count"),
            is_eventual,
        )
        cut, partition = (
            await self._find_by_index(messages, limit, limits, at_ns),
            messages.partition,
        )
        age_s = retention.age_s * (limit == "age" and retention.uses_record_time)
        if (cutoffs := self.engine.timestamps.cutoff_at(age_s, at_ns)) is None or (
            not is_eventual and self.engine.retention.defers_record_time(partition, age_s, at_ns)
        ):
            return cut
        search = self.timestamps.open_search(partition)
        expired = await find_expired_end(search, cutoffs)
        most = expired.offset if expired.kept_ms is not None else search.offsets[1]
        return Cut(Bounds(max(cut.offset.least, expired.offset), max(cut.offset.most, most)))

    async def _find_by_index(
        self, messages: Messages, limit: Limit, limits: tuple[int, int, bool, int, bool], at_ns: int
    ) -> Cut:
        partition, error, lookups = messages.partition, messages.cloud_error, self.lookups
        if (found := self.engine.retention.find_cut(partition, limits, at_ns, error)) is None:
            return Cut()
        least, most, tier, before_ns, _, _ = found
        if tier is not None and lookups is not None:
            if limit == "age":
                first = await lookups.first_since(
                    *partition, least, before_ns, is_in_cloud=tier == "cloud"
                )
                return Cut(Bounds.exactly(most if first is None else min(max(first, least), most)))
            spans: list[CloudSpan] = []
            stored: StoredBatches | None = None
            if tier == "cloud":
                spans = await lookups.cloud_spans(*partition, least, _SPANS_MAX)
            else:
                stored = await lookups.stored_batches(*partition, least, _BATCHES_MAX)
            again = self.engine.retention.find_cut(
                partition, limits, at_ns, error, spans=spans, stored=stored
            )
            found = again or found
        least, most, _, _, records, size = found
        return Cut(Bounds(least, most), records + error if limit == "count" else None, size)
