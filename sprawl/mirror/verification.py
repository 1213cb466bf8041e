"""Read the selected topics from both clusters, and report where they differ."""

import asyncio
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from threading import Event
from typing import Final

from sprawl.client.topics import TopicDetails
from sprawl.errors import Expired, SprawlError
from sprawl.mirror.acl_sync import compare_acls
from sprawl.mirror.comparison import compare_records
from sprawl.mirror.group_verification import compare_groups
from sprawl.mirror.kafka_cluster import KafkaCluster
from sprawl.mirror.plan import require_topics
from sprawl.mirror.reader import Reader
from sprawl.mirror.selection import Partition, Selection
from sprawl.mirror.target import Fields, Target, is_promoted

_CATCH_UP_S: Final = 10
_ATTEMPTS_MAX: Final = 3


class Verifier:
    """Compares partitions, up to the source's end offsets at the start of the command."""

    def __init__(
        self, source: KafkaCluster, target: Target, listener: KafkaCluster, selection: Selection
    ) -> None:
        self._selection = selection
        self._source, self._target, self._listener = source, target, listener
        self._is_cancelled = Event()
        self._source_reader = Reader(source, self._is_cancelled)
        self._target_reader = Reader(listener, self._is_cancelled)
        self._thread = ThreadPoolExecutor(1)
        self._catch_up_until_s = 0.0

    def close(self) -> None:
        """Stop a comparison and close the consumers."""
        self._is_cancelled.set()
        with closing(self._source_reader), closing(self._target_reader):
            self._thread.shutdown()

    async def verify(self, warn: Callable[[str], None], *, has_acls: bool | None) -> list[Fields]:
        """Return a row for each partition, and for each group offset or ACL that differs.

        A row's ``result`` is "equal" or describes the problem. If ``has_acls`` is None, only a
        missing denial counts as a difference.
        """
        topics = await require_topics(self._source, self._selection)
        await self._listener.list_topics(self._selection)  # Reports an unusable listener once.
        promoted = await self._target.list_promoted(self._source.cluster_id)
        mirrored = {one.name for one in topics if (one.name, one.identity.topic_id) not in promoted}
        offsets = await self._source.list_offsets(topics)
        self._catch_up_until_s = time.monotonic() + _CATCH_UP_S
        rows = [_row(topic.name, None, topic.error) for topic in topics if topic.error]
        for topic in topics:
            try:
                stored = await self._target.find_topic(topic.name)
            except SprawlError as error:
                rows.append(_row(topic.name, None, error.detail))
                continue
            if topic.name not in mirrored and not (stored and is_promoted(stored)):
                continue
            for partition in topic.partitions:
                if isinstance(wanted := offsets[partition], str):
                    rows.append(_row(*partition, wanted))
                elif stored is None or partition.number >= len(stored.partitions):
                    rows.append(_row(*partition, "missing in the target"))
                else:
                    rows.append(await self._verify_partition(partition, wanted.stable_end, stored))
        differences = await compare_groups(
            self._source, self._listener, self._selection, mirrored, _CATCH_UP_S
        )
        rows += [
            _row(at.topic, at.number, text) if at else _row(None, None, text)
            for at, text in differences
        ]
        if has_acls is not False:
            acls = await compare_acls(
                self._source, self._listener, mirrored, is_strict=bool(has_acls)
            )
            rows += [_row(None, None, one) for one in acls.errors]
            for warning in acls.warnings:
                warn(warning)
        return rows

    async def _verify_partition(
        self, partition: Partition, end: int, topic: TopicDetails
    ) -> Fields:
        try:
            # Retention can delete the first records before they are read.
            for _ in range(_ATTEMPTS_MAX - 1):
                with suppress(Expired):
                    return await self._compare(partition, end, topic)
            return await self._compare(partition, end, topic)
        except SprawlError as error:
            return _row(*partition, error.detail)

    async def _compare(self, partition: Partition, end: int, topic: TopicDetails) -> Fields:
        target = await self._target_reader.list_range(partition)
        while target.stop < end and time.monotonic() < self._catch_up_until_s:
            await asyncio.sleep(0.2)
            target = await self._target_reader.list_range(partition)
        source = await self._source_reader.list_range(partition)
        common = range(max(source.start, target.start), min(end, target.stop))
        horizon_ms, count, difference = None, 0, None
        if "compact" in topic.config["cleanup_policy"]:
            horizon_ms = (time.time() - topic.config["tombstone_retention_s"]) * 1000
        if common:
            records = self._source_reader.read(partition, common.start)
            if skipped := self._selection.skipped_offsets(partition):
                records = (one for one in records if one[0] not in skipped)
            count, difference = await asyncio.get_running_loop().run_in_executor(
                self._thread,
                compare_records,
                records,
                self._target_reader.read(partition, common.start),
                common.stop,
                horizon_ms,
            )
        if target.stop < end:
            difference = difference or f"the target ends at offset {target.stop}, not {end}"
        elif target.stop > source.stop and not is_promoted(topic):
            difference = difference or f"the source ends at offset {source.stop}, not {target.stop}"
        expired = max(0, min(target.start, end) - source.start)
        if expired and horizon_ms is None and not is_promoted(topic) and not difference:
            difference = await asyncio.get_running_loop().run_in_executor(
                self._thread, self._check_expiry, partition, source.start + expired - 1, topic
            )
        return _row(*partition, difference or "equal", count, expired)

    def _check_expiry(self, partition: Partition, offset: int, topic: TopicDetails) -> str | None:
        """Return a difference if the target has deleted a record that its retention keeps."""
        retention = topic.config["retention"]
        record = next(self._source_reader.read(partition, offset), None)
        if record is None or record[0] > offset or retention["bytes"]:
            return None
        if retention["age_s"] and record[1] / 1000 <= time.time() - retention["age_s"]:
            return None
        return f"the target has deleted offset {offset} before it expired"


def _row(
    topic: str | None, partition: int | None, result: str, count: int = 0, expired: int = 0
) -> Fields:
    counts = {"records": count, "expired": expired}
    return {"topic": topic, "partition": partition, **counts, "result": result}
