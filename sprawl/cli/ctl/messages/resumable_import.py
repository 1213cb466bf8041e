"""Let ``sprawlctl pub`` continue an import without duplicates.

Each record gets an idempotency key, and is saved as unconfirmed before it is sent. A later run
verifies that its input starts with the same lines, omits the published ones, and searches the topic
for the unconfirmed ones.
"""

import os
import stat
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import reduce
from itertools import islice
from operator import xor
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from sprawl.cli.ctl.common import output
from sprawl.cli.ctl.messages.extended_records import ExtendedDelivery
from sprawl.cli.ctl.messages.import_checkpoints import (
    Checkpoint,
    CheckpointStore,
    hash_line,
    layout_of,
)
from sprawl.cli.ctl.messages.import_search import find_stored_lines
from sprawl.cli.ctl.messages.line_parsers import InputError, InputRecord
from sprawl.cli.ctl.messages.line_splitter import LineSplitter
from sprawl.client import Client, Delivery, Outgoing
from sprawl.client.topics import TopicDetails
from sprawl.errors import NotFound, SprawlError

_READ_BYTES: Final = 1024 * 1024
_CHANGED_INPUT: Final = (
    "the input does not start with the {} lines that this import has already read; "
    "use a new --import-id for other input"
)


def is_named_file(descriptor: int) -> bool:
    """Return False for a pipe, a terminal or a here-document."""
    status = os.fstat(descriptor)
    return stat.S_ISREG(status.st_mode) and status.st_nlink > 0


class ResumableImport:
    """Tracks which lines are published. ``options`` has all that determines their messages.

    Without ``import_id``, the input must be a file, and ``repeats_finished`` publishes it again
    after a complete import. ``allows_duplicates`` resends unconfirmed records that can be neither
    looked up nor deduplicated. ``client`` must not decrypt.
    """

    def __init__(
        self,
        client: Client,
        topic: str,
        options: object,
        import_id: str | None,
        *,
        repeats_finished: bool,
        allows_duplicates: bool,
    ) -> None:
        self.omitted_count = 0
        """The records that an earlier run has published."""
        self._client: Final = client
        self._topic = TopicDetails(topic, [])
        self._options: Final = topic, options, import_id
        self._import_id: Final = import_id
        self._repeats_finished: Final = repeats_finished
        self._allows_duplicates: Final = allows_duplicates
        self._store: CheckpointStore | None = None
        self._checkpoint = Checkpoint()
        self._lines_count = 0
        self._prefix_digest = 0
        self._is_verified = False
        # The hashes of the lines that may still enter or leave the checkpoint's digest.
        self._hashes: dict[int, int] = {}
        # Records that wait until the input is verified.
        self._waiting: list[InputRecord] = []
        self._resent_lines: set[int] = set()

    @property
    def can_resume(self) -> bool:
        """Whether the progress is being saved."""
        return self._store is not None

    async def open(self, descriptor: int, splitter: LineSplitter) -> None:
        """Load the checkpoint of an earlier run. ``splitter`` must be new, and is used up."""
        await self._describe_topic()
        status = os.fstat(descriptor)
        name = self._import_id or (status.st_ino, status.st_size, status.st_mtime_ns)
        try:
            store = self._store = CheckpointStore(self._options, self._topic.topic_id, name)
            store.open()
            found = store.load()
            if not self._import_id:
                if found and found.is_finished and self._repeats_finished:
                    found = None
                found = _select_checkpoint(store, found, _read_lines(descriptor, splitter))
        except OSError as error:
            self.close()
            if self._import_id:
                raise InputError(_describe_failure(error)) from None
            output.print_stderr(f"warning: {_describe_failure(error)} to make imports resumable")
            return
        self._checkpoint = found or self._checkpoint
        if not self._checkpoint.unconfirmed_lines:
            self._checkpoint.start_offsets = {
                one.partition: one.high_offset for one in self._topic.partitions
            }

    def close(self) -> None:
        """Let another process run this import."""
        if self._store is not None:
            self._store.close()
            self._store = None

    def add_lines(self, lines: Sequence[bytes | None]) -> None:
        """Take the next input lines. Raises InputError if they differ from an earlier run's."""
        checkpoint = self._checkpoint
        for number, line in enumerate(lines, self._lines_count + 1):
            if number > checkpoint.last_line or number in checkpoint.rejected_lines:
                self._hashes[number] = hash_line(number, line)
            else:
                self._prefix_digest ^= hash_line(number, line)
        self._lines_count += len(lines)
        if not self._is_verified and self._lines_count >= checkpoint.last_line:
            if self._prefix_digest != checkpoint.digest:
                raise InputError(_CHANGED_INPUT.format(checkpoint.last_line))
            self._is_verified = True

    async def begin_chunk(self, records: Sequence[InputRecord]) -> list[InputRecord]:
        """Return the records to publish now, after saving them as unconfirmed."""
        checkpoint = self._checkpoint
        for first_line, last_line, parsed in records:
            if first_line in self._hashes or first_line in checkpoint.unconfirmed_lines:
                self._waiting.append(
                    InputRecord(first_line, last_line, self._add_key(first_line, parsed))
                )
            else:
                self.omitted_count += 1
        if not self._is_verified:
            return []
        waiting, self._waiting = self._waiting, []
        if checkpoint.unconfirmed_lines:
            waiting = await self._omit_stored(waiting)
        if not checkpoint.unconfirmed_lines:
            if checkpoint.last_line and not self._topic.topic_id:
                # An earlier chunk may have created the topic.
                await self._describe_topic()
            checkpoint.sent_s, checkpoint.layout = time.time(), layout_of(self._topic)
        checkpoint.last_line = max(checkpoint.last_line, records[-1].last_line if records else 0)
        for number, line_hash in self._hashes.items():
            if number <= checkpoint.last_line:
                checkpoint.digest ^= line_hash
                checkpoint.rejected_lines.discard(number)
        for record in waiting:
            if isinstance(record.result, str):
                self._mark_rejected(record)
            else:
                checkpoint.unconfirmed_lines.add(record.first_line)
        if waiting:
            checkpoint.is_finished = False
            self._save()
        return waiting

    def end_chunk(
        self, records: Sequence[InputRecord], deliveries: Mapping[int, Delivery | ExtendedDelivery]
    ) -> None:
        """Save the results of ``begin_chunk``'s records. Those without a delivery were not sent."""
        if not self._is_verified:
            return
        checkpoint, receipts = self._checkpoint, []
        for record in records:
            delivery = deliveries.get(number := record.first_line)
            if delivery is None:
                self._mark_rejected(record)
            elif (error := delivery.exception()) is None:
                receipts.append(delivery.result())
                checkpoint.unconfirmed_lines.discard(number)
            elif self.is_duplicate(number, error):
                checkpoint.unconfirmed_lines.discard(number)
            elif error.outcome == "none":
                self._mark_rejected(record)
        if not checkpoint.unconfirmed_lines:
            checkpoint.start_offsets |= {one.partition: one.offset + 1 for one in receipts}
        self._hashes = {n: one for n, one in self._hashes.items() if n > checkpoint.last_line}
        if records:
            self._save(receipts[0].id.partition("-")[0] if receipts else "")

    def is_duplicate(self, number: int, error: SprawlError) -> bool:
        """Return whether an earlier run stored a line, but with another due time or TTL."""
        return error.code == "idempotency_conflict" and number in self._resent_lines

    def finish(self) -> None:
        """Record the end of the input. Raises InputError if an earlier run's was longer."""
        checkpoint = self._checkpoint
        if not self._is_verified:
            raise InputError(_CHANGED_INPUT.format(checkpoint.last_line))
        checkpoint.is_finished = not (checkpoint.rejected_lines or checkpoint.unconfirmed_lines)
        self._save()

    async def _describe_topic(self) -> None:
        with suppress(NotFound):
            self._topic = await self._client.topics().get(self._topic.name)

    def _add_key(self, number: int, parsed: Outgoing | str) -> Outgoing | str:
        if isinstance(parsed, str) or parsed.idempotency_key is not None:
            return parsed
        return replace(parsed, idempotency_key=self._checkpoint.key_of(number))

    async def _omit_stored(self, records: list[InputRecord]) -> list[InputRecord]:
        checkpoint = self._checkpoint
        messages = {
            number: message
            for number, _, message in records
            if number in checkpoint.unconfirmed_lines and not isinstance(message, str)
        }
        stored = await find_stored_lines(
            self._client,
            self._topic,
            checkpoint,
            messages,
            allows_duplicates=self._allows_duplicates,
        )
        checkpoint.unconfirmed_lines = messages.keys() - stored
        self._resent_lines = {
            n for n, one in messages.items() if one.idempotency_key == checkpoint.key_of(n)
        }
        self.omitted_count += len(stored)
        return [record for record in records if record.first_line not in stored]

    def _mark_rejected(self, record: InputRecord) -> None:
        # A record that an earlier run may have stored has no hashes here, and stays unconfirmed.
        for number in range(record.first_line, record.last_line + 1):
            if (line_hash := self._hashes.pop(number, None)) is not None:
                self._checkpoint.digest ^= line_hash
                self._checkpoint.rejected_lines.add(number)
                self._checkpoint.unconfirmed_lines.discard(number)

    def _save(self, topic_id: str = "") -> None:
        assert self._store is not None, "the import is open"
        try:
            if topic_id:
                self._store.set_topic_id(topic_id)
            self._store.save(self._checkpoint.without_rejected_end())
        except OSError as error:
            raise InputError(_describe_failure(error)) from None


def _describe_failure(error: OSError) -> str:
    return f"cannot save the import's progress: {error}; set XDG_STATE_HOME to a writable directory"


def _read_lines(descriptor: int, splitter: LineSplitter) -> Iterator[bytes | None]:
    """Yield a file's lines without moving its position."""
    position = os.lseek(descriptor, 0, os.SEEK_CUR)
    with suppress(UnicodeError, InputError):  # The import reports it.
        while chunk := os.pread(descriptor, _READ_BYTES, position):
            position += len(chunk)
            yield from splitter.feed(chunk)
        yield from splitter.feed(b"")


def _select_checkpoint(
    store: CheckpointStore, own: Checkpoint | None, lines: Iterator[bytes | None]
) -> Checkpoint | None:
    """Return the checkpoint that has got furthest in ``lines``. The file's own takes precedence."""
    candidates: list[tuple[Path | None, Checkpoint]] = (
        [(None, own)] if own else [*store.recent_unfinished()]
    )
    ends = {one.last_line for _, one in candidates}
    needed = ends.union(*(one.rejected_lines for _, one in candidates))
    hashes, digests, digest = {}, {}, 0
    for number, line in enumerate(islice(lines, max(ends, default=0)), 1):
        digest ^= (line_hash := hash_line(number, line))
        if number in needed:
            hashes[number], digests[number] = line_hash, digest
    candidates.sort(key=lambda pair: len(pair[1].rejected_lines) - pair[1].last_line)
    for path, one in candidates:
        if one.last_line in digests:
            digest = reduce(xor, (hashes[n] for n in one.rejected_lines), digests[one.last_line])
            if digest == one.digest and (path is None or store.take_over(path, one)):
                return one
    return None
