"""Rewrite a backup's copies of cloud segments without the rows below the log start offsets.

A segment keeps its key, because a restore uploads it under a new prefix.
"""

import hashlib
from collections.abc import Iterable, Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from sprawl._native import Engine, SegmentManifest
from sprawl.backup.archive import OBJECTS_PREFIX, STATES_FILE, Digest, write_file
from sprawl.backup.state_files import read_states, write_states
from sprawl.cloud.store.layout import manifest_key
from sprawl.limits import CHUNK_BYTES, MANIFEST_PART_BYTES, MIB, TOPICS_MAX
from sprawl.log.catalogue.manifest_records import (
    MANIFEST_PART_KEY,
    MANIFEST_STATE,
    decode_manifest_state,
    states_of_records,
)
from sprawl.log.checkpoint.records import START_OFFSET_STATE, TOPIC_STATE, start_offset_states
from sprawl.log.store.state_store import decode_counter

_ALL_OFFSETS: Final = (1 << 63) - 1


class SegmentTrimmer:
    """Edits the files of the unfinished backup in ``folder``. Call ``finish`` last."""

    def __init__(self, folder: Path) -> None:
        self._folder: Final = folder
        # It only decodes the topic records.
        self._engine: Final = Engine(
            memory_bytes_max=16 * MIB,
            chunk_bytes=CHUNK_BYTES,
            dedup_keys_max=1,
            topics_max=TOPICS_MAX,
            seed=0,
            node_id="backup",
            disk_lsn=0,
        )
        self._start_offsets: Final[dict[bytes, int]] = {}
        # The manifest parts of the rewritten segments, by key and slot.
        self._new_parts: Final[dict[tuple[str, int], list[bytes]]] = {}
        for name, value in read_states(folder / STATES_FILE):
            if name.startswith(TOPIC_STATE):
                self._engine.recovery.restore_topic(name.removeprefix(TOPIC_STATE), value)
            elif name.startswith(START_OFFSET_STATE):
                self._start_offsets[name] = decode_counter(name, value)

    def fingerprint(self, source: Digest, manifest: SegmentManifest) -> str:
        """Hash what determines the result of ``trim``. ``manifest`` may be that of the result."""
        starts = [
            min(max(self._start_offset(*span.partition_id), span.first), span.last + 1)
            for span in manifest.partitions
        ]
        return hashlib.sha256(f"{source.checksum} {starts}".encode()).hexdigest()

    def trim(self, key: str) -> dict[str, Digest]:
        """Rewrite a segment if it has removed rows. Return the changed files. Raises LogDamaged."""
        names = [OBJECTS_PREFIX + manifest_key(key), OBJECTS_PREFIX + key]
        old = SegmentManifest((self._folder / names[0]).read_bytes())
        partitions = [span.partition_id for span in old.partitions]
        _, removals = old.usage([(*one, self._start_offset(*one), 0) for one in partitions])
        if not removals:
            return {}
        topics = self._engine.topics.for_segment(sorted({topic_id for topic_id, _ in partitions}))
        contents = old.rewrite((self._folder / names[1]).read_bytes(), topics, [], key, removals)
        self.record_trimmed(SegmentManifest(contents[0]))
        files = {}
        for name, content in zip(names, contents, strict=True):
            # The file may be a hard link into another backup.
            (self._folder / name).unlink()
            files[name] = write_file(self._folder / name, [content])
        return files

    def record_trimmed(self, manifest: SegmentManifest) -> None:
        """Have ``finish`` store the manifest of a rewritten segment."""
        for slot, parts in manifest.slots(MANIFEST_PART_BYTES):
            self._new_parts[manifest.key, slot] = parts or [manifest.empty_part(slot)]

    def finish(self) -> dict[str, Digest]:
        """Store the new manifests in the state records. Return the changed files."""
        if not self._new_parts:
            return {}
        with TemporaryDirectory(dir=self._folder) as scratch:
            old = (self._folder / STATES_FILE).rename(Path(scratch, "states"))
            return {STATES_FILE: write_states(self._folder, self._with_new_parts(read_states(old)))}

    def _start_offset(self, topic_id: int, partition: int) -> int:
        if not self._engine.topics.is_known(topic_id):
            return _ALL_OFFSETS
        (name,) = start_offset_states([(topic_id, partition, 0)])
        return self._start_offsets.get(name, 0)

    def _with_new_parts(
        self, states: Iterable[tuple[bytes, bytes]]
    ) -> Iterator[tuple[bytes, bytes]]:
        for name, value in states:
            if not name.startswith(MANIFEST_STATE):
                yield name, value
                continue
            slot, sequence, segment, _ = MANIFEST_PART_KEY.unpack_from(name, len(MANIFEST_STATE))
            key = SegmentManifest(decode_manifest_state(name, value)[1]).key
            if (parts := self._new_parts.get((key, slot))) is None:
                yield name, value
                continue
            # The slot's first old part is replaced by all new ones, and the others by none.
            self._new_parts[key, slot] = []
            records = (
                (MANIFEST_PART_KEY.pack(slot, sequence, segment, number), part)
                for number, part in enumerate(parts)
            )
            yield from states_of_records(records, 0).items()
