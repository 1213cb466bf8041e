"""Track the segments that reads have found missing, corrupt or archived, for ``doctor``."""

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import chain, islice
from typing import Final, Literal

from msgspec import DecodeError, msgpack

from sprawl._native import topic_id_text
from sprawl.cloud.commit.segment_scans import scan_parts
from sprawl.cloud.plan.interfaces import LocalLog
from sprawl.cloud.plan.window_queries import ALL_SLOTS
from sprawl.cloud.store.prefix import Prefix
from sprawl.common.native_types import CloudSpan
from sprawl.errors import LogDamaged, ObjectArchived, ObjectNotFound, SprawlError
from sprawl.log.read.pages import CloudReadRequest
from sprawl.util.decoding import prepared

# Further segments are reported once these are repaired or removed.
_SEGMENTS_MAX: Final = 32
_RANGES_NAMED_MAX: Final = 5
_FINDINGS_STATE: Final = b"unreadable-segments"

_State = Literal["missing", "corrupt", "archived"]


@dataclass(slots=True)
class _Finding:
    """An unreadable segment. The field names are a stored format."""

    state: _State
    spans: list[CloudSpan]
    version: int | None = None
    """The modification time of a corrupt object, which changes when it is replaced."""


class UnreadableSegments:
    """Keeps a segment until it can be read again, or until no retained message is in it."""

    def __init__(self, log: LocalLog, prefix: Prefix) -> None:
        self._local_log: Final = log
        self._prefix: Final = prefix
        self._findings: Final[dict[str, _Finding]] = {}
        # The audit finds the segments of a corrupt record again.
        with suppress(LogDamaged, DecodeError):
            if stored := log.store.state.get(_FINDINGS_STATE):
                self._findings.update(msgpack.decode(stored, type=prepared(dict[str, _Finding])))
        self._saved_findings = self._encode()
        self.changed: Final = asyncio.Event()
        """Set when a segment is added, whose other partitions ``refresh`` then finds."""
        self.archived_partitions: Final[set[tuple[int, int]]] = set()

    def __contains__(self, key: str) -> bool:
        return key in self._findings

    def add(self, read: CloudReadRequest, error: SprawlError) -> None:
        """Record that the segment of a read has failed with ``error``."""
        found, partition = read.found, read.request.partition_id
        state: _State = "missing" if isinstance(error, ObjectNotFound) else "corrupt"
        if isinstance(error, ObjectArchived):
            state = "archived"
            self.archived_partitions.add(partition)
        span = CloudSpan(*partition, 0, found.first, found.last, expiry_ns=found.expiry_ns)
        known = self._findings.get(found.key)
        if known is not None and known.state == state:
            if state == "corrupt" and span not in known.spans:
                known.spans.append(span)
        # Archived segments can be numerous, and must not hide a loss.
        elif sum(one.state == state for one in self._findings.values()) < _SEGMENTS_MAX:
            self._findings[found.key] = _Finding(state, [span])
            self.changed.set()

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield the problem codes and their details. Does not block."""
        if detail := self._describe("missing", "corrupt"):
            yield "data_lost", detail
        if detail := self._describe("archived"):
            yield "data_archived", detail

    async def save(self) -> None:
        """Store the findings if they have changed, so that they survive a restart."""
        encoded = self._encode()
        if encoded != self._saved_findings:
            await self._local_log.disk.put_states({_FINDINGS_STATE: encoded})
            self._saved_findings = encoded

    async def refresh(self) -> None:
        """Forget the segments that were repaired, replaced or removed. Raises SprawlError."""
        for key, finding in list(self._findings.items()):
            spans = await asyncio.to_thread(self.retained_spans, key)
            if not spans or await self._is_repaired(key, finding):
                # The audit and a full compaction can call this at the same time.
                self._findings.pop(key, None)
            elif finding.state != "corrupt":
                finding.spans = spans
        if not any(one.state == "archived" for one in self._findings.values()):
            self.archived_partitions.clear()

    def retained_spans(self, key: str) -> list[CloudSpan]:
        """Return the ranges in a segment that this node stores and that readers may need. Blocks."""
        parts: list[CloudSpan] = []
        slots = list(ALL_SLOTS)
        while slots:
            scanned, manifests = scan_parts(self._local_log.catalogue, slots, [key])
            parts += chain(*(one.partitions for one in manifests.values() if one.key == key))
            slots = slots[len(scanned) :]
        return [span for span in parts if span.records and self._is_retained(span)]

    def _encode(self) -> bytes:
        """Encode the findings with the ranges that a report can name."""
        return msgpack.encode(
            {
                key: replace(one, spans=one.spans[: _RANGES_NAMED_MAX + 1])
                for key, one in self._findings.items()
            }
        )

    def _is_retained(self, span: CloudSpan) -> bool:
        log = self._local_log
        is_expired = 0 < log.engine.clock.kept_until(span.oldest_ns, span.expiry_ns) < log.now_ns()
        return not is_expired and log.engine.partitions.is_needed(
            span.topic_id, span.partition, span.last + 1
        )

    async def _is_repaired(self, key: str, finding: _Finding) -> bool:
        remote, path = self._prefix.remote, self._prefix.path + key
        try:
            if finding.state != "corrupt":
                await remote.get(path, length=1, is_urgent=False)
                return True
            previous, finding.version = finding.version, (await remote.head(path)).modified_ns
        except ObjectNotFound:
            finding.state = "missing"
            return False
        except ObjectArchived:
            finding.state = "archived"
            return False
        return previous not in (None, finding.version)

    def _describe(self, *states: _State) -> str:
        """Name the first segment in one of ``states``, and the first ranges of all of them."""
        found = {key: one for key, one in sorted(self._findings.items()) if one.state in states}
        spans = ((key, s) for key, one in found.items() for s in one.spans if self._is_retained(s))
        named = list(islice(spans, _RANGES_NAMED_MAX + 1))
        if not named:
            return ""
        ranges = ", ".join(
            f"topic id {topic_id_text(one.topic_id)} partition {one.partition} "
            + (
                f"offset {one.last}"
                if one.first == one.last
                else f"offsets {one.first} to {one.last}"
            )
            for _, one in named[:_RANGES_NAMED_MAX]
        )
        key, more = named[0][0], " and more" * (len(named) > _RANGES_NAMED_MAX)
        others = f", and at least {len(found) - 1} more are unreadable" if len(found) > 1 else ""
        return (
            f"cannot read {ranges}{more}: the object {self._prefix.path}{key} in bucket "
            f"{self._prefix.remote.place.bucket} is {found[key].state}{others}"
        )
