"""Bucket verification, with one injected fault at a time."""

from collections.abc import Callable, Sequence
from pathlib import Path

import pytest

from sprawl.cloud.store.bucket_reader import Bucket, choose_cluster, clusters
from sprawl.cloud.store.folder import FolderStore
from sprawl.cloud.store.location import parse_location
from sprawl.cloud.store.objects import Deadline, ObjectInfo
from sprawl.cloud.tools import verify as module
from sprawl.cloud.tools.verify import VerificationSummary, verify
from sprawl.errors import StoreRefused
from sprawl.system.clock import SystemClock
from tests.models import ids, segment
from tests.models.bucket import (
    CLUSTER,
    DAY_NS,
    HISTORY,
    FolderBucket,
    copy_of,
    filled,
    topic_record,
    topics_copy,
)

FIRST, OTHER = "0" * 32, "f" * 32


def store_of(made: FolderBucket) -> FolderStore:
    return FolderStore(parse_location(made.endpoint, bucket=made.name, region=""))


def verified(
    made: FolderBucket, store: FolderStore | None = None
) -> tuple[VerificationSummary, list[tuple[str, str]]]:
    faults: list[tuple[str, str]] = []
    bucket = Bucket(store or store_of(made), CLUSTER, SystemClock())
    found = verify(bucket, lambda key, why: faults.append((key, why)))
    assert found.faults == len(faults)
    return found, faults


def test_intact_bucket_has_no_faults_and_correct_counts(tmp_path: Path) -> None:
    made = filled(tmp_path)
    found, faults = verified(made)
    assert faults == []
    assert (found.manifests, found.builds, found.partitions, found.topics) == (3, 2, 2, 2)
    assert (found.records, found.history) == (36, HISTORY)
    files = [path for path in made.top.glob("data/*/*") if path.is_file()]
    assert found.bytes == sum(path.stat().st_size for path in files)
    assert found.oldest_ns == segment.APPEND_NS
    assert found.newest_ns == segment.APPEND_NS + 11 * (86_400_000_000_000 // 5)
    assert found.unnamed_objects == 0


def flip(path: Path, at: int) -> None:
    data = bytearray(path.read_bytes())
    data[at] ^= 1
    path.write_bytes(data)


RENAMED = f"_sprawl/manifest/day=2023-11-14/{'0' * 32}-0000"
Corruption = Callable[[FolderBucket, Path, Path], None]


@pytest.mark.medium
@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (lambda _, data, __: data.unlink(), "has a manifest but is missing"),
        (lambda _, data, __: flip(data, 100), "bytes 4 to "),
        (lambda _, data, __: flip(data, -20), "checksum mismatch in bytes"),
        (lambda _, data, __: flip(data, 0), " does not match its manifest"),
        (
            lambda _, data, __: data.write_bytes(data.read_bytes()[:-1]),
            " bytes, its manifest says ",
        ),
        (
            lambda _, data, __: data.write_bytes(data.read_bytes() + b"x"),
            " bytes, its manifest says ",
        ),
        (lambda _, __, copy: flip(copy, 30), "length or checksum mismatch"),
        (lambda _, __, copy: copy.write_bytes(b""), "ends early"),
        (lambda _, __, copy: copy.rename(copy.with_name(Path(RENAMED).name)), "it describes data/"),
        (lambda made, *_: (made.top / "_sprawl/history").unlink(), "no object "),
        (lambda made, *_: made.put("_sprawl/history", b"{}"), "cannot be read"),
    ],
)
@pytest.mark.parametrize("uses_xxh3", [False, True])
def test_corruption_is_reported(
    tmp_path: Path, damage: Corruption, message: str, *, uses_xxh3: bool
) -> None:
    made = FolderBucket(tmp_path)
    made.uses_xxh3 = uses_xxh3
    (manifest,) = made.move(segment.window(copies=300))
    assert not verified(made)[1]
    damage(made, made.top / manifest.key, made.top / copy_of(manifest))
    _, faults = verified(made)
    assert any(message in why for _, why in faults), faults
    assert {key for key, _ in faults} <= {
        manifest.key,
        copy_of(manifest),
        "_sprawl/history",
        RENAMED,
    }


def test_chunk_size_does_not_change_the_result(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    made = FolderBucket(tmp_path)
    (manifest,) = made.move(segment.window(copies=300))
    flip(made.top / manifest.key, 100)
    _, whole = verified(made)
    for size in (1_000, manifest.size, manifest.checksums[0][1]):
        monkeypatch.setattr("sprawl.cloud.store.bucket_reader.BUCKET_CHUNK_BYTES", size)
        assert verified(made)[1] == whole


def test_incomplete_build_is_counted(tmp_path: Path) -> None:
    made = filled(tmp_path)
    for path in (*made.top.glob("_sprawl/*/*/*"), *made.top.glob("data/*/*")):
        if path.parent.parent.name == "topics" or "-0001" in path.name:
            path.unlink()
    found, faults = verified(made)
    assert faults == []
    assert (found.unfinished_builds, found.unnamed_objects, found.removed_segments) == (2, 0, 0)


def test_segment_may_be_deleted_only_together_with_its_manifest(tmp_path: Path) -> None:
    made = filled(tmp_path)
    (part,) = made.top.glob("_sprawl/manifest/*/*-0001")
    (data,) = made.top.glob("data/*/*-0001.parquet")
    part.unlink()
    _, faults = verified(made)
    key = data.relative_to(made.top).as_posix()
    assert faults == [(key, "its build is complete, but it has no manifest")]
    data.unlink()
    found, faults = verified(made)
    assert faults == []
    assert (found.removed_segments, found.unfinished_builds) == (1, 0)


def test_objects_of_a_running_upload_are_counted(tmp_path: Path) -> None:
    made = filled(tmp_path)
    made.put(f"data/day=2026-01-01/{'a' * 32}-0000.parquet", b"half")
    made.put("data/readme.txt", b"not ours")
    found, faults = verified(made)
    assert (found.unnamed_objects, faults) == (2, [])


class RacingStore(FolderStore):
    """A store that calls ``act`` once, after the key or prefix ``place`` is read or listed."""

    def __init__(self, made: FolderBucket, place: str, act: Callable[[], object]) -> None:
        super().__init__(parse_location(made.endpoint, bucket=made.name, region=""))
        self._place = place
        self._act: Callable[[], object] | None = act

    def page(
        self, prefix: str, deadline: Deadline, *, after: str = "", limit: int = 1_000
    ) -> Sequence[ObjectInfo]:
        found = super().page(prefix, deadline, after=after, limit=limit)
        self._after_response(prefix)
        return found

    def get(
        self, key: str, deadline: Deadline, *, start: int = 0, length: int | None = None
    ) -> bytes:
        found = super().get(key, deadline, start=start, length=length)
        self._after_response(key)
        return found

    def _after_response(self, place: str) -> None:
        if self._act and place.endswith(self._place):
            self._act()
            self._act = None


LISTS = ["_sprawl/manifest/", "_sprawl/topics/", "data/"]


@pytest.mark.parametrize("listed", LISTS)
def test_concurrent_upload_is_not_a_fault(tmp_path: Path, listed: str) -> None:
    made = FolderBucket(tmp_path)
    made.move(segment.window())
    later = segment.window(start=6, step_ns=DAY_NS // 5)
    found, faults = verified(made, RacingStore(made, listed, lambda: made.move(later)))
    assert faults == []
    # Only the topics objects are listed before the manifests.
    assert (found.manifests, found.builds) == ((3, 2) if "topics" in listed else (1, 1))
    assert verified(made)[0].manifests == 3


@pytest.mark.parametrize("seen", [*LISTS, "-0001"])
def test_concurrent_deletion_is_not_a_fault(tmp_path: Path, seen: str) -> None:
    made = filled(tmp_path)
    (data,) = made.top.glob("data/*/*-0001.parquet")
    (copy,) = made.top.glob("_sprawl/manifest/*/*-0001")

    def remove() -> None:
        data.unlink()
        copy.unlink()

    assert verified(made, RacingStore(made, seen, remove))[1] == []


def test_the_replacement_of_an_unread_segment_is_verified(tmp_path: Path) -> None:
    made = filled(tmp_path)
    inputs = list(made.top.glob("**/day=*/*"))

    def replace() -> None:
        (output,) = made.move(segment.window(count=12))
        made.put(output.key, b"x" + made.read(output.key)[1:])
        for path in inputs:
            path.unlink()

    found, faults = verified(made, RacingStore(made, "-0001", replace))
    assert (found.manifests, found.records) == (1, 36)
    assert "its SHA-256 does not match its manifest" in dict(faults).values()


def test_duplicate_offsets_are_reported(tmp_path: Path) -> None:
    made = filled(tmp_path)
    # Another build with different slot sequences repeats the same offsets.
    made.move(segment.window(count=8))
    _, faults = verified(made)
    assert {why.split(" of partition ")[0] for _, why in faults} == {"offset 10", "offset 19"}
    assert all(" is also in _sprawl/manifest/" in why for _, why in faults)


def test_topic_without_a_configuration_is_reported(tmp_path: Path) -> None:
    made = FolderBucket(tmp_path)
    made.move(segment.window(), {7: topic_record("größe")})
    _, faults = verified(made)
    message = "the bucket has no configuration for topic id "
    assert [why for _, why in faults] == [message + ids.topic_id_text(0x0123456789ABCDEF)]


@pytest.mark.parametrize("cut", [1, 3, -1])
def test_truncated_topic_configurations_are_reported(tmp_path: Path, cut: int) -> None:
    made = FolderBucket(tmp_path)
    made.put(
        "_sprawl/topics/day=2026-01-01/" + "a" * 32, topics_copy({7: topic_record("größe")})[:cut]
    )
    _, faults = verified(made)
    assert ["truncated value at byte 0 " in why for _, why in faults] == [True]


def test_foreign_objects_are_ignored(tmp_path: Path) -> None:
    made = filled(tmp_path)
    made.put("_sprawl/manifest/readme.txt", b"not ours")
    assert verified(made)[1] == []


def test_oversized_manifest_is_not_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    made = filled(tmp_path)
    monkeypatch.setattr(module, "MANIFEST_BYTES_MAX", 100)
    _, faults = verified(made)
    assert {why.partition(" bytes ")[2] for _, why in faults} >= {"exceed 100"}


def test_cluster_selection_in_a_shared_bucket(tmp_path: Path) -> None:
    made, clock = filled(tmp_path), SystemClock()
    store = store_of(made)
    assert list(clusters(store, clock)) == [CLUSTER]
    assert choose_cluster(store, clock, "", "s3://x") == CLUSTER
    FolderBucket(tmp_path, cluster_id=OTHER)
    FolderBucket(tmp_path, cluster_id="not-ours")
    FolderBucket(tmp_path, cluster_id=FIRST)
    assert list(clusters(store, clock)) == [FIRST, CLUSTER, OTHER]
    assert choose_cluster(store, clock, CLUSTER, "s3://x") == CLUSTER
    with pytest.raises(
        StoreRefused,
        match=r"has 3 clusters; pass --cluster with one of: 0+, 7c0ffee0+, f+\. .*tier status",
    ):
        choose_cluster(store, clock, "", "s3://x")
    with pytest.raises(StoreRefused, match=r"s3://x has no cluster unknown; it has 0+, 7c0ffee"):
        choose_cluster(store, clock, "unknown", "s3://x")
    empty = FolderStore(parse_location(made.endpoint, bucket="empty", region=""))
    with pytest.raises(StoreRefused, match="no objects found under sprawl/"):
        choose_cluster(empty, clock, "", "s3://x")
    assert not (tmp_path / "empty").exists()
