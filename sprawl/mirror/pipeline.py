"""Move records from one consumer to the target, with one request in flight per partition.

The target accepts gaps in the offsets, so it cannot notice a skipped record. Therefore any error
stops the partition's ``Transfer`` and discards its records, and only a new ``Transfer`` that starts
at the target's end offset continues the copy.

Only the consumer advances the end offset. A trailing gap is imported when the consumer reports the
end of the partition, and never because of ListOffsets.
"""

import asyncio
import math
import time
from collections import deque
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Final

from confluent_kafka import Consumer, KafkaException, Message, TopicPartition

from sprawl.errors import SprawlError, StorageFull, TooLarge
from sprawl.limits import BODY_BYTES_MAX, IMPORT_OFFSETS_MAX, KIB, MIB
from sprawl.mirror import records
from sprawl.mirror.consumer import ClientErrors, create_consumer, describe_error, long_fetch_wait_ms
from sprawl.mirror.kafka_cluster import Identity, KafkaCluster
from sprawl.mirror.last_record import LastRecord
from sprawl.mirror.records import Chunk
from sprawl.mirror.selection import Partition
from sprawl.mirror.target import Target
from sprawl.mirror.topic_identity import IdentityCheck

COPY_AGAIN: Final = "delete the target's topic to copy it again"
_BUFFER_BYTES_MAX: Final = 16 * MIB
_REQUESTS_MAX: Final = 64
_POLL_S: Final = 0.05
_FETCH_WAIT_MS: Final = 100
# A retry fetches the rejected records again, and can block the buffer until it times out.
_REJECTED_BACKOFF_S: Final = 60
# The target has changed, and reading its topic again shows how.
_TARGET_CHANGED: Final = frozenset({"expectation_failed", "not_mirror", "topic_not_found"})
_INVALID_RECORD: Final = frozenset({"too_large", "invalid_batch"})


@dataclass(eq=False)
class Transfer:
    """One attempt to copy a partition.

    ``start_offset`` and ``end_offset`` are the target's. ``position`` is the next offset to consume.
    ``error`` is that of the previous attempt until this one makes progress.

    Nothing is sent until the source has shown that it still has ``last_record``, the target's.
    With ``allows_removal``, compaction or a TTL may have removed that record from the source.
    """

    partition: Partition
    identity: Identity
    start_offset: int
    end_offset: int
    source_start_offset: int
    error: str | None = None
    last_record: LastRecord | None = None
    allows_removal: bool = False
    skipped_offsets: frozenset[int] = frozenset()
    is_stopped: bool = False
    is_out_of_range: bool = False
    is_sending: bool = False
    retry_at_s: float = 0
    chunks: deque[Chunk] = field(default_factory=deque)

    def __post_init__(self) -> None:
        self.position = self.first_offset = max(self.end_offset, self.source_start_offset)
        # The source's offsets up to which the topic's id is confirmed.
        self.confirmed = range(0)

    @property
    def fetch_offset(self) -> int:
        """The next offset that the consumer must return."""
        return self.last_record.offset if self.last_record else self.position


class Pipeline:
    """Runs transfers. ``codec`` is Kafka's id of the compression for the target's storage.

    ``empty_poll_s`` is the last time at which the consumer had nothing to return.
    """

    def __init__(self, source: KafkaCluster, target: Target, codec: int) -> None:
        self.records_count = self.bytes_count = 0
        self.empty_poll_s = 0.0
        self.client_errors: Final = ClientErrors()
        self._fetch_wait_ms = _FETCH_WAIT_MS
        self._source, self._target, self._codec = source, target, codec
        self._assigned: dict[Partition, Transfer] = {}
        self._changed: list[Transfer] = []
        self._buffered_bytes = 0
        self._has_released = asyncio.Event()
        self._requests = asyncio.Semaphore(_REQUESTS_MAX)
        self._senders = asyncio.TaskGroup()
        self._identities = IdentityCheck(source)
        self._needs_new_consumer = False
        self._active_s = time.monotonic()

    @property
    def idle_s(self) -> float:
        """The time for which the consumer has had buffer space, but has returned nothing."""
        return 0 if self._buffered_bytes > _BUFFER_BYTES_MAX else time.monotonic() - self._active_s

    async def run(self) -> None:
        """Consume and send until cancelled."""
        with ThreadPoolExecutor(1) as thread:
            async with self._senders:
                while True:
                    consumer = create_consumer(
                        self._source.config,
                        self._fetch_wait_ms,
                        self.client_errors,
                        wants_times=True,
                    )
                    error = None
                    try:
                        await self._consume(consumer, thread)
                    except KafkaException as failure:
                        error = f"cannot read the source: {describe_error(failure)}"
                    finally:
                        thread.submit(consumer.close)
                    for transfer in self._assigned.values():
                        self.stop(transfer, error or transfer.error)
                    self._assigned.clear()

    def replace_consumer(self) -> None:
        """Stop all transfers, and discard what librdkafka has cached about the source."""
        self._needs_new_consumer = True

    def use_long_fetches(self) -> None:
        """Give the source time to read from a remote tier. This replaces the consumer once."""
        if self._fetch_wait_ms == _FETCH_WAIT_MS:
            self._fetch_wait_ms = long_fetch_wait_ms(self._source.config)
            self.replace_consumer()

    async def _consume(self, consumer: Consumer, thread: ThreadPoolExecutor) -> None:
        loop, poll_size = asyncio.get_running_loop(), records.next_poll_size([])
        self._needs_new_consumer, self._active_s = False, time.monotonic()
        while not self._needs_new_consumer:
            while self._buffered_bytes > _BUFFER_BYTES_MAX:
                self._has_released.clear()
                await self._has_released.wait()
                self._active_s = time.monotonic()
            # librdkafka does not allow assignments to change during consume().
            self._update_assignment(consumer)
            polled = await loop.run_in_executor(thread, consumer.consume, poll_size, _POLL_S)
            if not polled:
                self.empty_poll_s = time.monotonic()
            poll_size = records.next_poll_size(polled)
            for partition, messages in records.split_messages(polled):
                self._receive(partition, messages)
            polled.clear()

    def start(self, transfer: Transfer) -> None:
        """Start a transfer. The partition's previous one must be stopped."""
        self._changed.append(transfer)

    def stop(self, transfer: Transfer, error: str | None = None) -> None:
        """Stop a transfer and discard the records that it has not sent."""
        if not transfer.is_stopped:
            transfer.is_stopped, transfer.error = True, error
            self._release(transfer.chunks)
            transfer.chunks.clear()
            self._changed.append(transfer)

    def set_start_offset(self, transfer: Transfer, offset: int) -> None:
        """Copy the source's log start offset, even if no record follows."""
        transfer.source_start_offset = offset
        is_idle = not (transfer.is_sending or transfer.last_record)
        if min(offset, transfer.end_offset) > transfer.start_offset and is_idle:
            self._enqueue(transfer, [Chunk(transfer.position)])

    async def import_start_offset(self, partition: Partition, topic: Identity, offset: int) -> None:
        """Make a new partition of the target start at ``offset``. Raise SprawlError."""
        try:
            await self._send(Transfer(partition, topic, 0, 0, offset), [Chunk(offset)])
        except SprawlError as error:
            # Another copier may have been first.
            if error.code not in _TARGET_CHANGED:
                raise

    def _update_assignment(self, consumer: Consumer) -> None:
        changed, self._changed = self._changed, []
        stopped = {one.partition for one in changed if self._assigned.get(one.partition) is one}
        started = [one for one in changed if not one.is_stopped]
        self._assigned |= {one.partition: one for one in started}
        if stopped:
            consumer.incremental_unassign([TopicPartition(*one) for one in stopped])
            for partition in stopped - {one.partition for one in started}:
                del self._assigned[partition]
        if started:
            positions = [TopicPartition(*one.partition, one.fetch_offset) for one in started]
            consumer.incremental_assign(positions)

    def _receive(self, partition: Partition, messages: list[Message]) -> None:
        error = messages[0].error()
        if (transfer := self._assigned.get(partition)) is None:
            # The consumer looks up its group's coordinator, but does not need it.
            if error and partition.number is None and error.name() != "GROUP_AUTHORIZATION_FAILED":
                for one in self._assigned.values():
                    if partition.topic in (None, one.partition.topic):
                        self.stop(one, f"cannot read the source: {error.str()}")
        elif transfer.is_stopped:
            return
        elif not error:
            self._active_s = time.monotonic()
            self.client_errors.clear()
            try:
                self._receive_records(transfer, messages)
            except SprawlError as invalid:
                self._handle_rejection(transfer, invalid)
        elif error.name() != "_PARTITION_EOF":
            transfer.is_out_of_range = error.name() in {"_AUTO_OFFSET_RESET", "_LOG_TRUNCATION"}
            self.stop(transfer, f"cannot read the source: {error.str()}")
        elif transfer.last_record and not self._check_last_record(transfer, []):
            return
        elif (end_offset := messages[0].offset()) <= transfer.end_offset:
            transfer.error = None
        elif end_offset > transfer.position or not transfer.is_sending:
            # The partition is empty, or ends with transaction markers or aborted records.
            self._enqueue(transfer, [Chunk(end_offset)])

    def _receive_records(self, transfer: Transfer, messages: list[Message]) -> None:
        if transfer.last_record and not self._check_last_record(transfer, messages):
            return
        end_offset, skipped = messages[-1].offset() + 1, transfer.skipped_offsets
        if messages[0].offset() < transfer.position:
            messages = [one for one in messages if one.offset() >= transfer.position]
        if skipped and max(skipped) >= transfer.position:
            messages = [one for one in messages if one.offset() not in skipped]
        if messages:
            self._enqueue(transfer, records.encode_chunks(records.to_records(messages)))
        if end_offset > transfer.position:
            self._enqueue(transfer, [Chunk(end_offset)])

    def _check_last_record(self, transfer: Transfer, messages: list[Message]) -> bool:
        """Stop the transfer permanently if the source has reused the offsets that were copied."""
        last, transfer.last_record = transfer.last_record, None
        assert last is not None
        if messages and messages[0].offset() == last.offset:
            is_same = last.equals(
                messages[0].timestamp()[1], messages[0].key(), messages[0].value()
            )
        else:
            is_same = transfer.allows_removal
        if not is_same:
            transfer.retry_at_s = math.inf
            difference = f"offset {last.offset} differs, so the source was truncated or restored"
            self.stop(transfer, f"{difference}; {COPY_AGAIN}")
        return is_same

    def _enqueue(self, transfer: Transfer, chunks: list[Chunk]) -> None:
        transfer.chunks += chunks
        transfer.position = chunks[-1].end_offset
        self._buffered_bytes += sum(len(chunk.data) for chunk in chunks)
        if not transfer.is_sending:
            transfer.is_sending = True
            self._senders.create_task(self._send_all(transfer))

    async def _send_all(self, transfer: Transfer) -> None:
        while transfer.chunks:
            async with self._requests:
                chunks = _take_request(transfer.chunks)
                try:
                    if chunks:
                        await self._send(transfer, chunks)
                except SprawlError as error:
                    self._handle_rejection(transfer, error)
                self._release(chunks)
        transfer.is_sending = False

    async def _send(self, transfer: Transfer, chunks: list[Chunk]) -> None:
        end_offset = chunks[-1].end_offset
        if (size := len(chunks[0].data)) > BODY_BYTES_MAX - KIB:
            raise TooLarge(f"the record at offset {end_offset - 1} has {size} bytes, above 10 MiB")
        latest = range(transfer.source_start_offset, transfer.position)
        if end_offset > transfer.confirmed.stop or latest.start != transfer.confirmed.start:
            await self._identities.confirm(transfer.partition.topic, transfer.identity)
            transfer.confirmed = latest
        # The records span at most two steps, so the offsets of this step are all a gap.
        while end_offset - transfer.end_offset > IMPORT_OFFSETS_MAX:
            gap = Chunk(transfer.end_offset + records.OFFSETS_STEP)
            body = records.encode_request(transfer.end_offset, 0, self._codec, [gap])
            await self._target.import_records(transfer.partition, body)
            transfer.end_offset = gap.end_offset
        start_offset = min(latest.start, transfer.end_offset or transfer.first_offset)
        body = records.encode_request(transfer.end_offset, start_offset, self._codec, chunks)
        await self._target.import_records(transfer.partition, body)
        transfer.start_offset, transfer.end_offset = start_offset, end_offset
        if not transfer.is_stopped:
            transfer.error = None
        self.records_count += sum(chunk.records_count for chunk in chunks)
        self.bytes_count += len(body)

    def _handle_rejection(self, transfer: Transfer, error: SprawlError) -> None:
        if error.code in _TARGET_CHANGED:
            self.stop(transfer)
            return
        detail = error.detail
        if error.code in _INVALID_RECORD and "record at offset" in detail:
            topic, number = transfer.partition
            detail += f"; omit it with --skip-record {topic}:{number}:OFFSET"
        self.stop(transfer, detail)
        if not error.retryable or isinstance(error, StorageFull):
            transfer.retry_at_s = time.monotonic() + _REJECTED_BACKOFF_S

    def _release(self, chunks: Iterable[Chunk]) -> None:
        self._buffered_bytes -= sum(len(chunk.data) for chunk in chunks)
        self._has_released.set()


def _take_request(queue: deque[Chunk]) -> list[Chunk]:
    chunks: list[Chunk] = []
    size = count = 0
    while queue:
        size, count = size + len(queue[0].data), count + queue[0].records_count
        if chunks and (size > records.REQUEST_BYTES or count > records.REQUEST_RECORDS_MAX):
            break
        if chunks and queue[0].end_offset - chunks[0].end_offset > records.OFFSETS_STEP:
            break
        chunks.append(queue.popleft())
    return chunks
