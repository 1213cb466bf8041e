"""Return promoted topics to their source: append the newer records, and translate group offsets.

Kafka assigns the offsets, so they change after a gap. The source's end offsets before the first
write are kept in a group of the source. A later run starts there again, and passes over the records
that the source already has.
"""

import asyncio
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from threading import Event
from typing import Final

from confluent_kafka import KafkaError, KafkaException, Message, Producer

from sprawl.client.topics import TopicDetails
from sprawl.errors import Conflict, NotFound, Unavailable
from sprawl.limits import MIB
from sprawl.mirror.comparison import compare_records
from sprawl.mirror.consumer import ClientErrors, create_producer, describe_error
from sprawl.mirror.groups import Commit, Group, commit_offsets
from sprawl.mirror.kafka_cluster import Identity, KafkaCluster
from sprawl.mirror.reader import Reader
from sprawl.mirror.records import Record
from sprawl.mirror.selection import Partition, Selection
from sprawl.mirror.snapshot import Snapshot, reject_if
from sprawl.mirror.target import Fields, Target

CHECKPOINT_GROUP: Final = "sprawl-mirror-copy-back"
_COMPARED_OFFSETS: Final = 1000
_POLL_S: Final = 0.1
_reject_if: Final = partial(reject_if, "no group offset was copied back")


class CopyBack:
    """Reads the target's ``listener``, and writes to ``source``. Methods raise SprawlError."""

    def __init__(self, source: KafkaCluster, target: Target, listener: KafkaCluster) -> None:
        self._source, self._target, self._listener = source, target, listener
        self._is_cancelled = Event()
        self._source_reader = Reader(source, self._is_cancelled)
        self._target_reader = Reader(listener, self._is_cancelled)
        self._errors = ClientErrors()
        self._thread = ThreadPoolExecutor(1)
        self._failure: KafkaError | None = None

    def close(self) -> None:
        """Stop a copy and close the consumers."""
        self._is_cancelled.set()
        with closing(self._source_reader), closing(self._target_reader):
            self._thread.shutdown()

    async def run(self, names: list[str], selection: Selection) -> list[Fields]:
        """Copy the records. Copy the group offsets too, unless the topics are still in use."""
        source = await Snapshot.take(self._source, names, selection, [CHECKPOINT_GROUP])
        first = await Snapshot.take(self._listener, names, selection)
        missing = sorted(first.ends.keys() - source.ends.keys())
        reject_if(
            "nothing was copied back",
            source.obstacles + [f"the source lacks {one}; create it" for one in missing],
        )
        topics = {name: await self._find_writable(name) for name in names}
        producer = create_producer(self._source.config, await self._read_limit(names), self._errors)
        bases = await self._load_bases(source, first, topics)
        groups = [one for one in first.groups if one.name != CHECKPOINT_GROUP]
        rows, translated = [], {}
        for partition, end in sorted(first.ends.items()):
            positions = {
                one.offsets[partition].offset for one in groups if partition in one.offsets
            }
            translated[partition], count = await self._copy_partition(
                producer, partition, range(bases[partition], end), source.ends[partition], positions
            )
            fields = {"written": count, "end_offset": source.ends[partition] + count}
            rows.append({"topic": partition.topic, "partition": partition.number, **fields})
        last = await Snapshot.take(self._listener, names, selection)
        _reject_if(
            list(dict.fromkeys(first.obstacles + last.obstacles + last.changes_since(first)))
        )
        for group in groups:
            await commit_offsets(self._source, group.name, _translate(group, translated))
        return rows

    async def _find_writable(self, name: str) -> TopicDetails:
        if (topic := await self._target.find_topic(name)) is None:
            raise NotFound(f"the target has no topic {name}")
        if not topic.config.get("mirror", {"promoted": True})["promoted"]:
            raise Conflict(f"topic {name} is not promoted, so the source still has all its records")
        return topic

    async def _read_limit(self, names: list[str]) -> int:
        """Return the lowest ``max.message.bytes`` of the source's topics."""
        topics = await self._source.describe_topics(names)
        limits = []
        for name, found in (await self._source.describe_configs(list(topics.values()))).items():
            if isinstance(found, str):
                raise Unavailable(f"topic {name} in the source: {found}")
            limits.append(int(found.values.get("max.message.bytes", MIB)))
        return min(limits)

    async def _load_bases(
        self, source: Snapshot, target: Snapshot, topics: dict[str, TopicDetails]
    ) -> dict[Partition, int]:
        """Return the offset below which both clusters have the same offsets, and store it."""
        stored = next((it.offsets for it in source.groups if it.name == CHECKPOINT_GROUP), {})
        commits = {}
        for partition, end in target.ends.items():
            topic, identity = topics[partition.topic], source.identities[partition.topic]
            # The ids invalidate the checkpoint when either topic is recreated.
            label = f"{topic.topic_id} {identity.topic_id}"
            if partition in stored and stored[partition].metadata == label:
                commits[partition] = stored[partition]
                continue
            base = source.ends[partition]
            if base and (
                difference := await self._compare_tails(partition, base, end, topic, identity)
            ):
                raise Conflict(
                    f"{partition} does not continue the source's records: {difference}; recreate "
                    "the topic in the source to copy all records back"
                )
            commits[partition] = Commit(base, label)
        await commit_offsets(self._source, CHECKPOINT_GROUP, commits)
        return {partition: one.offset for partition, one in commits.items()}

    async def _compare_tails(
        self, partition: Partition, base: int, end: int, topic: TopicDetails, identity: Identity
    ) -> str | None:
        mirror = topic.config.get("mirror") or {}
        if (mirror.get("cluster_id"), mirror.get("topic_id")) != identity:
            return "it was not copied from this topic"
        if base > end:
            return "the source was written after the promotion"
        readers = self._source_reader, self._target_reader
        start = max(
            base - _COMPARED_OFFSETS, *[(await one.list_range(partition)).start for one in readers]
        )
        if start >= base:
            return None
        horizon_ms = None
        if "compact" in topic.config["cleanup_policy"]:
            horizon_ms = (time.time() - topic.config["tombstone_retention_s"]) * 1000
        _, difference = await asyncio.get_running_loop().run_in_executor(
            self._thread,
            compare_records,
            self._source_reader.read(partition, start),
            self._target_reader.read(partition, start),
            base,
            horizon_ms,
        )
        return difference

    async def _copy_partition(
        self,
        producer: Producer,
        partition: Partition,
        offsets: range,
        source_end: int,
        positions: set[int],
    ) -> tuple[dict[int, int], int]:
        """Return the source's offset for each of the target's ``positions``, and the records written."""
        base = offsets.start
        source_start = max(base, (await self._source_reader.list_range(partition)).start)
        start = max(base, (await self._target_reader.list_range(partition)).start)
        earlier: Iterator[Record] = iter(())
        if source_start < source_end:
            earlier = self._source_reader.read(partition, source_start)
        translated = {one: one for one in positions if one <= base}
        waiting = sorted(positions - translated.keys(), reverse=True)

        def copy() -> int:
            # A position follows the previous record, so it skips nothing that others have written.
            next_offset, position = source_end, source_start
            for record in (
                self._target_reader.read(partition, start) if start < offsets.stop else ()
            ):
                if record[0] >= offsets.stop:
                    break
                offset = next((one[0] for one in earlier if one[1:] == record[1:]), None)
                if offset is None:
                    self._produce(producer, partition, record)
                    if next_offset == source_end:
                        # Kafka accepts any sequence number until it has stored a producer's first
                        # batch, so a second batch in flight could overtake a rejected one.
                        self._flush(producer)
                    offset, next_offset = next_offset, next_offset + 1
                while waiting and waiting[-1] <= record[0]:
                    translated[waiting.pop()] = position
                position = offset + 1
            translated.update(dict.fromkeys(waiting, position))
            self._flush(producer)
            return next_offset

        try:
            end = await asyncio.get_running_loop().run_in_executor(self._thread, copy)
        except KafkaException as error:
            reason = self._explain_failure(producer, error)
            raise Unavailable(f"cannot write to {partition} in the source: {reason}") from None
        if (await self._source.offsets_of(partition)).end != end:
            _reject_if([f"another producer writes to {partition} in the source; stop it"])
        return translated, end - source_end

    def _produce(self, producer: Producer, partition: Partition, record: Record) -> None:
        _, timestamp_ms, key, value, headers = record
        while True:
            self._raise_failure()
            try:
                producer.produce(
                    partition.topic,
                    value,
                    key,
                    partition.number,
                    on_delivery=self._record_delivery,
                    timestamp=max(0, timestamp_ms),
                    headers=headers or [],
                )
            except BufferError:
                producer.poll(_POLL_S)
            else:
                producer.poll(0)
                return

    def _flush(self, producer: Producer) -> None:
        while producer.flush(_POLL_S):
            self._raise_failure()
        self._raise_failure()

    def _record_delivery(self, error: KafkaError | None, _message: Message) -> None:
        # After a rejected batch, the other records fail with one of librdkafka's negative codes.
        if error and (self._failure is None or self._failure.code() < 0 < error.code()):
            self._failure = error

    def _explain_failure(self, producer: Producer, error: KafkaException) -> str:
        # produce() reports only that there was a fatal error. The next poll has its cause.
        try:
            producer.poll(_POLL_S)
        except KafkaException as fatal:
            error = fatal
        if self._failure and self._failure.code() > 0:
            error = KafkaException(self._failure)
        reason = describe_error(error)
        if "Message size too large" in reason:
            return f"{reason}; raise the topic's max.message.bytes"
        return reason + self._errors.suffix

    def _raise_failure(self) -> None:
        if self._failure or self._is_cancelled.is_set():
            raise KafkaException(self._failure or "the command was interrupted")


def _translate(
    group: Group, translated: dict[Partition, dict[int, int]]
) -> dict[Partition, Commit]:
    return {
        at: Commit(translated[at][one.offset], one.metadata) for at, one in group.offsets.items()
    }
