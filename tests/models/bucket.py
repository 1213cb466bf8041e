"""Build test buckets from the windows in ``tests.models.segment``."""

import json
import struct
from collections.abc import Sequence
from pathlib import Path

from sprawl._native import SegmentManifest, build_segments, state_pack
from sprawl.common.native_types import UploadContext
from tests.models import segment

CLUSTER = "7c0ffee0000000000000000000000000"
HISTORY = "00112233445566778899aabbccddeeff"
DAY_NS = 86_400 * 1_000_000_000


def topic_record(
    name: str,
    ttl_s: int = 0,
    deleted_ns: int = 0,
    ttl_history: Sequence[tuple[int, int]] = (),
) -> bytes:
    """Encode a ``$sys.topics`` record, with defaults for the remaining settings.

    ``ttl_history`` lists (first append time, TTL seconds).
    """
    return (
        struct.pack("<BBBBII", 2, 0, 0, 0, 1, 3)
        + struct.pack("<6Qqq", ttl_s, 0, 0, 0, 600, 1 << 20, 5, deleted_ns)
        + struct.pack("<H", len(ttl_history))
        + b"".join(struct.pack("<qQ", *entry) for entry in ttl_history)
        + name.encode()
    )


def topics_copy(records: dict[int, bytes]) -> bytes:
    """Encode a snapshot of topic configurations."""
    values = state_pack([(key.to_bytes(8, "big"), record) for key, record in records.items()])
    return b"".join(len(value).to_bytes(4, "little") + bytes(value) for value in values)


class FolderBucket:
    """A file system bucket at ``<root>/<name>``. Keys are relative to the cluster prefix."""

    def __init__(self, root: Path, name: str = "messages", cluster_id: str = CLUSTER) -> None:
        self.url = f"file://{root}/{name}"
        self.endpoint = f"file://{root}"
        self.name = name
        self.uses_xxh3 = False
        self.top = root / name / "sprawl" / cluster_id
        history = {"version": 1, "cluster_id": cluster_id, "history": HISTORY}
        self.put("_sprawl/history", json.dumps(history).encode())

    def put(self, key: str, data: bytes) -> None:
        """Writes an object."""
        path = self.top / key
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(data)

    def read(self, key: str) -> bytes:
        """Read an object."""
        return (self.top / key).read_bytes()

    def move(self, window: bytes, names: dict[int, bytes] | None = None) -> list[SegmentManifest]:
        """Write the objects of one window upload and return the segment manifests."""
        _, segments = build_segments(
            [window], segment.topics(), UploadContext(uses_xxh3=self.uses_xxh3)
        )
        manifests = [SegmentManifest(described) for described, _ in segments]
        for manifest, (described, data) in zip(manifests, segments, strict=True):
            self.put(manifest.key, bytes(data))
            self.put(copy_of(manifest), described)
        records = names or {key: topic_record(name) for key, name in segment.TOPICS.items()}
        day_and_cover = manifests[0].key.removeprefix("data/").rpartition("-")[0]
        self.put(f"_sprawl/topics/{day_and_cover}", topics_copy(records))
        return manifests


def copy_of(manifest: SegmentManifest) -> str:
    """Key of the copy of a manifest."""
    return manifest.key.replace("data/", "_sprawl/manifest/").removesuffix(".parquet")


def filled(root: Path, windows: Sequence[bytes] = ()) -> FolderBucket:
    """Create a bucket with two uploads, the second spanning two days and two segments."""
    bucket = FolderBucket(root)
    for window in windows or (segment.window(), segment.window(start=6, step_ns=DAY_NS // 5)):
        bucket.move(window)
    return bucket
