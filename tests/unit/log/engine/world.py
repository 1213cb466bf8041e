"""An engine with a list-based disk and bucket."""

import json
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, cast

from sprawl._native import (
    Engine,
    Page,
    SegmentManifest,
    Slice,
    TtlIndex,
    build_segments,
    build_window,
    find_entries,
    topic_id_parse,
)
from sprawl.common.native_types import CloudSpan, ReadRequest
from sprawl.limits import TOPIC_STATE_BYTES_MAX
from sprawl.log.cleanup.deletion import ObsoleteWindowScan
from sprawl.log.index.windows import Window as LogWindow
from sprawl.log.index.windows import Windows
from sprawl.log.store.index_store import IndexStore
from sprawl.log.store.log_store import LogStore
from tests.models import envelope
from tests.models.segment import rows_from

NOW = 1_700_000_000 * 1_000_000_000
SECOND = 1_000_000_000
PARTITION_ORDER, SNAPSHOT, LIFETIMES = 1, 4, 5


def fresh(disk_lsn: int = 0) -> Engine:
    return Engine(
        memory_bytes_max=1 << 20,
        chunk_bytes=1 << 12,
        dedup_keys_max=100,
        topics_max=10,
        seed=1,
        node_id="n",
        disk_lsn=disk_lsn,
    )


@dataclass
class Window:
    """A sealed window with its index entries."""

    first_lsn: int
    end_lsn: int
    items: list[tuple[bytes, Slice]]

    def values(self, section: int) -> list[Slice]:
        return [value for key, value in self.items if key[8] == section]

    @property
    def ttl_index(self) -> TtlIndex:
        """The TTLs of its records."""
        return TtlIndex(self.values(LIFETIMES))


@dataclass
class World:
    """One node's engine, its disk and its bucket."""

    engine: Engine = field(default_factory=fresh)
    log: bytes = b""
    windows: list[Window] = field(default_factory=list)
    segments: list[tuple[SegmentManifest, bytes]] = field(default_factory=list)
    pieces: list[tuple[int, bytes]] = field(default_factory=list)
    now_ns: int = NOW

    def publish(self, topic: str, count: int, members: str = "") -> None:
        for _ in range(count):
            self.now_ns += SECOND
            line = b'{"payload":"%d"%s}' % ((self.now_ns - NOW) // SECOND, members.encode())
            assert b"partition" in self.engine.publish_json(topic, line, self.now_ns)[0]
            self.engine.end_tick(self.now_ns)

    def publish_long_batches(self) -> None:
        """Publish 20 batches of 300 messages, each with a different TTL."""
        for _ in range(20):
            self.now_ns += SECOND
            for ttl_s in range(3_600, 3_900):
                self.engine.publish_json("t", b'{"payload":"0","ttl_s":%d}' % ttl_s, self.now_ns)
            self.engine.end_tick(self.now_ns)

    def sync(self) -> None:
        self.engine.mark()
        self.engine.end_tick(self.now_ns)
        while taken := self.engine.take_commit(1 << 20):
            first_lsn, slices, end_lsn, mark = taken
            assert first_lsn == len(self.log)
            self.log += b"".join(bytes(part) for part in slices)
            self.engine.synced(end_lsn, mark)

    def seal(self) -> None:
        """Seal everything into a window and evict it from memory."""
        self.sync()
        window = self.engine.storage.window(1)
        assert window is not None
        first_lsn, slices, end_lsn, _ = window
        _, items = build_window(first_lsn, slices, True)
        self.windows.append(Window(first_lsn, end_lsn, items))
        self.engine.storage.window_sealed(end_lsn)
        while self.engine.storage.age_out(self.now_ns + 1, end_lsn):
            pass
        assert self.engine.storage.tail_lsn() == end_lsn

    def move(self) -> None:
        """Upload the oldest window and append its manifest records."""
        window = self.windows[0]
        part = self.log[window.first_lsn : window.end_lsn]
        ids = {fields.topic_id for fields in envelopes(part)} - {1, 2}
        _, built = build_segments([part], self.engine.topics.for_segment(sorted(ids)))
        for described, data in built:
            manifest = SegmentManifest(described)
            self.segments.append((manifest, bytes(data)))
            for slot, pieces in manifest.slots(TOPIC_STATE_BYTES_MAX):
                records = [(b"%d/%d" % (window.end_lsn, n), p) for n, p in enumerate(pieces)]
                self.pieces += [(window.end_lsn, piece) for piece in pieces]
                self.engine.record_manifests(slot, records, self.now_ns)
        self.sync()
        later = self.windows[1:]
        for value in window.values(PARTITION_ORDER):
            start: int | None = 0
            while start is not None:
                oldest_ns = self.now_ns if not later else NOW
                start = self.engine.windows.move_to_cloud(value, window.ttl_index, oldest_ns, start)
        self.windows = later

    def spans(self, place: tuple[int, int]) -> list[CloudSpan]:
        """Return a partition's spans from all manifests."""
        return [span for manifest, _ in self.segments for span in manifest.spans(*place)]

    def page(self, want: ReadRequest) -> Page:
        """Serve a page request from the cloud if possible, otherwise from disk."""
        topic_id, partition, offset, since_ns, end, _ = want
        for manifest, data in self.segments:
            place = (topic_id, partition, offset, since_ns)
            if found := manifest.locate(*place, 1, 1):
                at, length = found
                held = data[at : at + length]
                page = manifest.page(at, held, rows_from(*place), 1 << 20)
                assert page is not None
                return Page(want, page[1], [page[0]], [])
        parts = []
        for window in self.windows:
            for value in window.values(PARTITION_ORDER):
                first = 0 if since_ns else offset
                found_on_disk, _ = find_entries(value, topic_id, partition, first, 1 << 40)
                for _base, rel, length, _records, append_ns in found_on_disk:
                    if append_ns >= since_ns:
                        at = window.first_lsn + rel
                        parts.append(self.log[at : at + length])
        return Page(want, end, parts, [])

    def read(self, topic: str, query: bytes = b"") -> list[int]:
        """Return the payloads that a reader gets across all tiers."""
        reader, out = self.engine.reader(topic, query, "ndjson", None, self.now_ns), b""
        for _ in range(1000):
            if (want := reader.want) is not None:
                reader.feed(self.page(want))
            out += reader.pull(1 << 20, 1000, self.now_ns) or b""
            if not reader.more and reader.want is None:
                break
        return [int(json.loads(line)["payload"]) for line in out.splitlines()]

    def held(self, topic: str) -> dict[str, tuple[int, int]]:
        """Return a topic's records and bytes by tier, checking them against the totals."""
        info = self.engine.topics.get(topic)
        assert info is not None
        (partition,) = info["partitions"]
        tiers: Any = partition["tiers"]
        assert sum(tier["records"] for tier in tiers.values()) == partition["records"]
        assert sum(tier["bytes"] for tier in tiers.values()) == partition["bytes"]
        times = [tier for tier in tiers.values() if tier["records"]]
        assert partition["oldest_ns"] == min((t["oldest_ns"] for t in times), default=None)
        assert partition["newest_ns"] == max((t["newest_ns"] for t in times), default=None)
        return {name: (tier["records"], tier["bytes"]) for name, tier in tiers.items()}

    def restart(self) -> None:
        """Recover a new engine from the disk and the cloud."""
        old, self.engine = self.engine, fresh(len(self.log))
        ids = [topic_id_parse(t["topic_id"]) for t in old.topics.page("", None, 100)[0]]
        for key, state in old.topics.states([topic_id for topic_id in ids if topic_id is not None]):
            self.engine.recovery.restore_topic(key, state)
        for topic_id, partition, low in old.storage.take_start_offsets(100):
            self.engine.recovery.restore_start_offset(topic_id, partition, low)
        for end_lsn, piece in self.pieces:
            for span in SegmentManifest(piece).partitions:
                self.engine.recovery.restore_cloud(piece, span.partition_id, end_lsn)
        for window in self.windows:
            for value in window.values(SNAPSHOT):
                self.engine.recovery.restore_topics(value)
            for value in window.values(PARTITION_ORDER):
                self.engine.recovery.restore_batches(window.first_lsn, value, window.ttl_index)
        assert self.engine.recovery.finish_restore([], []) is None


def envelopes(log: bytes) -> list[envelope.Envelope]:
    out, at = [], 0
    while at < len(log):
        fields, encoded = envelope.check(log[at:])
        out.append(fields)
        at += 64 + len(encoded)
    return out


class Store(IndexStore):
    """Exposes a world's index and log bytes as the parts of a ``LogStore``."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.index = self.payloads = self.state = self

    def items(self, prefix: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        items = ((k, bytes(v)) for w in self._world.windows for k, v in w.items)
        return (item for item in items if item[0].startswith(prefix))

    def seek_ge(self, key: bytes, prefix: bytes = b"") -> tuple[bytes, bytes] | None:
        return next((item for item in self.items(prefix) if item[0] >= key), None)

    def read_entries(self, ranges: list[tuple[int, int]]) -> list[bytes]:
        return [self._world.log[lsn : lsn + length] for lsn, length in ranges]


def scan_of(world: World, *, keeps_corrupt: bool = False) -> ObsoleteWindowScan:
    store = cast("LogStore", Store(world))
    windows = Windows(store.index)
    for window in world.windows:
        windows.append(LogWindow(window.first_lsn, window.end_lsn, 1, 1, NOW, NOW))
    return ObsoleteWindowScan(
        store, windows, world.engine, lambda: world.now_ns, lambda: keeps_corrupt
    )
