"""The topics and offsets whose rows a reader can still read, for queries over the bucket."""

import asyncio
import hashlib
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import orjson

from sprawl._native import topic_id_text
from sprawl.cloud.commit.metadata import BucketMetadata
from sprawl.cloud.commit.topic_records import Topic, merge_topics
from sprawl.cloud.store.hidden_rows import find_hidden_ranges
from sprawl.cloud.store.layout import LIVE_TOPICS_KEY
from sprawl.cloud.store.prefix import Prefix
from sprawl.limits import CLOUD_RENEWAL_AGE_S
from sprawl.system.clock import SECOND_NS


class LiveTopics(NamedTuple):
    """The topics that are neither deleted nor private."""

    names: dict[int, str]
    """The current name of each topic, by id."""
    starts: dict[tuple[int, int], int]
    """Log start offsets above 0, by topic id and partition."""
    hidden: list[tuple[int, int, int, int]]
    """The topic id, partition, start and exclusive end of each range that a restore has hidden."""


def find_live_topics(topics: Mapping[bytes, Topic], metadata: BucketMetadata) -> LiveTopics:
    """Combine the purges in topic records with the log start offsets in the metadata object."""
    live = {
        int.from_bytes(key, "big"): topic
        for key, topic in topics.items()
        if not topic.is_deleted and not topic.is_private
    }
    starts = {(topic_id, number): start for topic_id, number, start, _ in metadata.offsets}
    for topic_id, topic in live.items():
        for number, offset in enumerate(topic.purged_below):
            starts[topic_id, number] = max(offset, starts.get((topic_id, number), 0))
    return LiveTopics(
        {topic_id: topic.name.decode() for topic_id, topic in live.items()},
        {place: start for place, start in starts.items() if start and place[0] in live},
        [one for one in find_hidden_ranges(metadata.subscriptions) if one[0] in live],
    )


class LiveTopicsObject:
    """Writes ``_sprawl/live-topics``. The caller owns the prefix and serializes uploads."""

    def __init__(self, prefix: Prefix) -> None:
        self._prefix: Final = prefix
        self._uploaded_version: tuple[int, str, int, bytes] | None = None

    async def update(self, metadata: BucketMetadata, epoch: int) -> None:
        """Upload the object if it has changed, and often enough that no rule expires it."""
        data = await asyncio.to_thread(_encode_live_topics, metadata)
        period = metadata.taken_ns // (CLOUD_RENEWAL_AGE_S * SECOND_NS // 2)
        version = epoch, self._prefix.path, period, hashlib.sha256(data).digest()
        if version != self._uploaded_version:
            self._uploaded_version = None
            await self._prefix.put(LIVE_TOPICS_KEY, data)
            self._uploaded_version = version


def _encode_live_topics(metadata: BucketMetadata) -> bytes:
    """Return a line of JSON for each live topic. Partitions beyond ``start_offsets`` start at 0."""
    live = find_live_topics(merge_topics([metadata.topics], max(1, metadata.taken_ns)), metadata)
    # A list is never empty, so that engines can infer its type.
    offsets = {topic_id: [0] for topic_id in live.names}
    for (topic_id, partition), start in live.starts.items():
        offsets[topic_id] += [0] * (partition + 1 - len(offsets[topic_id]))
        offsets[topic_id][partition] = start
    lines: dict[int, dict[str, Any]] = {
        topic_id: {
            "topic_id": topic_id_text(topic_id),
            "name": name,
            "start_offsets": offsets[topic_id],
        }
        for topic_id, name in sorted(live.names.items())
    }
    for topic_id, partition, start, end in live.hidden:
        hidden = lines[topic_id].setdefault("hidden", [])
        hidden.append({"partition": partition, "first": start, "last": end - 1})
    return b"".join(orjson.dumps(one, option=orjson.OPT_APPEND_NEWLINE) for one in lines.values())
