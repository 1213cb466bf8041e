"""Apply ``$sys.manifest`` records to the catalogue.

A leader applies its records when they commit. Every replica applies them when it seals their window,
and again at startup, so all of this is idempotent. A window lists its records in key order.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

from sprawl._native import SegmentManifest
from sprawl.errors import LogDamaged
from sprawl.log.catalogue.bucket_identity import decode_owner
from sprawl.log.catalogue.manifest_records import (
    BUILD_KEY,
    MANIFEST_PART_KEY,
    OWNER_KEY,
    SLOT_KEY,
    WATERMARK_STATE,
    Record,
    Replacement,
    SlotSequence,
    decode_replacements,
    is_replacement,
    is_revision,
    segment_prefix,
)
from sprawl.log.catalogue.reader import CatalogueReader
from sprawl.log.catalogue.writer import CatalogueWriter
from sprawl.log.store.state_store import decode_counter, encode_counter

PARTS_PER_TRANSACTION: Final = 2_048

FindWindowEnds = Callable[[Collection[SlotSequence]], Mapping[SlotSequence, int]]
"""Maps each (slot, sequence) to the end of the local window that contains it, or to 0."""


@dataclass(slots=True)
class SlotUpdate:
    """Records of one slot, which are applied in one transaction."""

    slot: int
    parts: dict[bytes, bytes] = field(default_factory=dict)
    replacements: list[Replacement] = field(default_factory=list)
    watermark: int = -1
    coordinator_records: dict[bytes, bytes] = field(default_factory=dict)
    end_lsns: dict[int, int] = field(default_factory=dict)
    """The end of the local window of each new part, by sequence."""
    overwrites: bool = False
    """Whether to store the parts even if the watermark has passed them."""

    def new_sequences(self, watermark: int) -> set[int]:
        """Return the sequences of the parts above ``watermark``."""
        return {one for one in map(_sequence, self.parts) if one > watermark}

    def is_applied(self, reader: CatalogueReader) -> bool:
        """Return whether ``apply`` would change nothing."""
        watermark = reader.watermark(self.slot)
        return not (
            self.watermark > watermark
            or self.new_sequences(watermark)
            or self._new_coordinator_records(reader)
            or any(self._input_parts(reader, one) for one in self.replacements)
            or self._newer_revisions(reader)
        )

    def apply(self, writer: CatalogueWriter) -> None:
        """Apply uploads, then merges, then revisions. Each may refer to those before it."""
        watermark = -1 if self.overwrites else writer.watermark(self.slot)
        merged = {segment_prefix(key) for one in self.replacements for key, _ in one.parts}
        writer.put_parts(
            (key, part, self.end_lsns.get(sequence, 0))
            for key, part in self.parts.items()
            if (sequence := _sequence(key)) > watermark and segment_prefix(key) not in merged
        )
        for replacement in _in_dependency_order(self.replacements):
            if inputs := self._input_parts(writer, replacement):
                writer.replace_parts(inputs, [(record, 0) for record in replacement.parts])
        if not self.overwrites:
            writer.replace_parts((), self._newer_revisions(writer))
        if self.watermark > watermark:
            name = WATERMARK_STATE + SLOT_KEY.pack(self.slot)
            writer.states[name] = encode_counter(self.watermark)
        writer.states.update(self._new_coordinator_records(writer))

    def _new_coordinator_records(self, reader: CatalogueReader) -> dict[bytes, bytes]:
        # The stored owner record can be ahead of the log: nodes also learn it from the coordinator.
        return {
            key: value
            for key, value in self.coordinator_records.items()
            if key == BUILD_KEY
            or decode_owner(value).serial > decode_owner(reader.state(key)).serial
        }

    def _input_parts(self, reader: CatalogueReader, replacement: Replacement) -> list[bytes]:
        segments = (one for key in replacement.input_keys for one in reader.revisions(key))
        return [key for segment in segments for key in reader.part_keys(segment, self.slot)]

    def _newer_revisions(self, reader: CatalogueReader) -> list[tuple[Record, int]]:
        """Return the revised parts whose segment is neither deleted nor newer, with window ends."""
        revised = []
        for key, part in self.parts.items():
            if is_revision(part) and (stored := reader.parts_with_prefix(segment_prefix(key))):
                known = {row.key: reader.segment(row.segment_id).manifest.key for row in stored}
                new = SegmentManifest(part).key
                if max(known.values()) <= new and known.get(key) != new:
                    revised.append(((key, part), stored[0].end_lsn))
        return revised


def parse_updates(records: Iterable[Record]) -> list[SlotUpdate]:
    """Group records by slot. A later record replaces one with its key. Raises LogDamaged."""
    updates: dict[int, SlotUpdate] = {}
    chunks: dict[int, dict[bytes, bytes]] = {}
    for key, value in records:
        is_coordinators = key in (BUILD_KEY, OWNER_KEY)
        slot = 0 if is_coordinators else SLOT_KEY.unpack_from(key)[0]
        update = updates.get(slot) or updates.setdefault(slot, SlotUpdate(slot))
        if is_coordinators:
            update.coordinator_records[key] = value
        elif len(key) == SLOT_KEY.size:
            update.watermark = max(update.watermark, decode_counter(WATERMARK_STATE, value))
        elif is_replacement(key):
            chunks.setdefault(slot, {})[key] = value
        else:
            update.parts[key] = value
    for slot, of_slot in chunks.items():
        updates[slot].replacements = decode_replacements(of_slot)
    return list(updates.values())


def overwriting_updates(records: Iterable[Record], end_lsn: int) -> list[SlotUpdate]:
    """Return updates that store ``records`` unconditionally, with the window end ``end_lsn``."""
    updates = parse_updates(records)
    for update in updates:
        update.overwrites, update.end_lsns = True, dict.fromkeys(update.new_sequences(-1), end_lsn)
    return updates


def split_into_transactions(updates: Iterable[SlotUpdate]) -> Iterator[list[SlotUpdate]]:
    """Yield groups of updates that are small enough not to delay other writes."""
    batch: list[SlotUpdate] = []
    parts_count = 0
    for update in updates:
        batch.append(update)
        parts_count += len(update.parts) + sum(len(one.input_keys) for one in update.replacements)
        if parts_count >= PARTS_PER_TRANSACTION:
            yield batch
            batch, parts_count = [], 0
    if batch:
        yield batch


def _sequence(key: bytes) -> int:
    return int(MANIFEST_PART_KEY.unpack(key)[1])


def _in_dependency_order(replacements: list[Replacement]) -> Iterator[Replacement]:
    """Yield each merge after those that wrote its inputs. The clocks of coordinators can differ."""
    while replacements:
        outputs = {SegmentManifest(part).key for one in replacements for _, part in one.parts}
        waiting = []
        for replacement in replacements:
            if outputs.isdisjoint(replacement.input_keys):
                yield replacement
            else:
                waiting.append(replacement)
        if len(waiting) == len(replacements):
            raise LogDamaged(f"the merge of {waiting[0].input_keys[0]} replaces its own output")
        replacements = waiting
