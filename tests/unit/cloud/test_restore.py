"""Restoring a data directory from a bucket: the resulting state and the rejected inputs."""

import json
import os
import shutil
import struct
from collections.abc import Callable
from pathlib import Path

import pytest

from sprawl._native import SegmentManifest
from sprawl.cloud.tools import restore as module
from sprawl.common.model import start_of
from sprawl.errors import ObjectDamaged, ObjectNotFound, StartError
from sprawl.limits import LOST_SEQUENCES, MANIFEST_PART_BYTES, SLOTS_COUNT
from sprawl.log.catalogue.bucket_identity import HISTORY_STATE
from sprawl.log.catalogue.segments import Catalogue
from sprawl.log.store.boot_records import BOOT_STATE
from sprawl.log.store.log_store import LogStore
from sprawl.log.store.state_store import decode_counter
from sprawl.node.data.directory import open_directory
from sprawl.system.clock import SystemClock
from tests.models import ids, segment
from tests.models.bucket import CLUSTER, HISTORY, FolderBucket, copy_of, filled, topic_record
from tests.unit.cloud.restores import ORDERS, SIZES, named, restored, states


def number(name: bytes, value: bytes) -> int:
    return decode_counter(name, value)


def test_restored_directory_can_be_opened(tmp_path: Path) -> None:
    found, _ = restored(filled(tmp_path), tmp_path / "data")
    assert (found.segments, found.records, found.partitions, found.topics) == (3, 36, 2, 2)
    assert found.newest_ns == segment.APPEND_NS + 11 * (86_400_000_000_000 // 5)
    with open_directory(str(tmp_path / "data"), 7946, "", "1", lambda: "other") as directory:
        identity = directory.identity
        assert directory.path == tmp_path / "data" and directory.was_clean
        assert (start_of(identity.boot_counter), start_of(identity.log_start)) == (2, 1)
        assert identity.cluster_id == CLUSTER
        assert identity.node_id != "other" and directory.warnings == ()


def test_restored_state_matches_the_bucket(tmp_path: Path) -> None:
    restored(filled(tmp_path), tmp_path / "data")
    found = states(tmp_path / "data")
    slots = {topic_id: ids.slot_of(name, 3) for topic_id, name in segment.TOPICS.items()}
    assert named(found, b"topic:") == {
        topic_id.to_bytes(8, "big"): topic_record(name) for topic_id, name in segment.TOPICS.items()
    }
    lows = {k: number(b"low:", v) for k, v in named(found, b"low:").items()}
    assert lows == {struct.pack(">QH", topic_id, 3): 10 for topic_id in slots}
    covered = {struct.pack(">H", s): 10 + (t == SIZES) for t, s in slots.items()}
    covers = {k: number(b"cover:", v) for k, v in named(found, b"cover:").items()}
    assert covers == covered
    sequences = {k: number(b"slot:", v) for k, v in named(found, b"slot:").items()}
    assert len(sequences) == SLOTS_COUNT
    assert all(v == covered.get(k, 0) + LOST_SEQUENCES for k, v in sequences.items())
    assert found[b"heir"] == bytes.fromhex(HISTORY)
    assert len(found[b"history"]) == 16 and found[b"history"] != found[b"heir"]
    resumed = [number(b"base:", value) for value in named(found, b"base:").values()]
    assert len(resumed) == len(named(found, b"txn:")) > 0 and min(resumed) > 1 << 24


def test_restored_parts_match_the_manifests(tmp_path: Path) -> None:
    made = filled(tmp_path)
    restored(made, tmp_path / "data")
    with LogStore(tmp_path / "data", disk_bytes_max=0, is_new=False, clock=SystemClock()) as store:
        catalogue = Catalogue(store)
        keys = [key for key, _ in catalogue.manifest_parts()]
        with catalogue.reading() as reader:
            rows = map(reader.part, keys)
            pieces = {row.key: row.end_lsn.to_bytes(8) + reader.encoded(row) for row in rows}
    expected = {}
    for copy in made.top.glob("_sprawl/manifest/*/*"):
        manifest = SegmentManifest(copy.read_bytes())
        last = {slot: last for slot, _, _, last in manifest.covers}
        for slot, parts in manifest.slots(MANIFEST_PART_BYTES):
            for at, part in enumerate(parts):
                key = struct.pack(">HQHH", slot, last[slot], manifest.part[0], at)
                expected[key] = bytes(8) + part
    assert pieces == expected
    assert len(pieces) >= 4
    offsets = [
        r[3]
        for k, v in sorted(pieces.items())
        for r in SegmentManifest(v[8:]).partitions
        if r[0] == 7
    ]
    assert offsets == sorted(offsets)


def test_newest_topic_configuration_wins(tmp_path: Path) -> None:
    made = FolderBucket(tmp_path)
    late, early = segment.window(start=6, step_ns=1_000_000_000), segment.window()
    made.move(late, {SIZES: topic_record("größe", ttl_s=60)})
    made.move(early, {SIZES: topic_record("größe", ttl_s=9), ORDERS: topic_record("orders.eu")})
    restored(made, tmp_path / "data")
    topics = named(states(tmp_path / "data"), b"topic:")
    assert topics[SIZES.to_bytes(8, "big")] == topic_record("größe", ttl_s=60)
    assert set(topics) == {SIZES.to_bytes(8, "big"), ORDERS.to_bytes(8, "big")}


def test_incomplete_build_is_ignored(tmp_path: Path) -> None:
    made = filled(tmp_path)
    (part,) = made.top.glob("_sprawl/manifest/*/*-0001")
    cover = part.name.partition("-")[0]
    next(made.top.glob(f"_sprawl/topics/*/{cover}")).unlink()
    found, _ = restored(made, tmp_path / "data")
    assert (found.segments, found.records, found.unfinished_builds) == (1, 18, 1)
    assert found.newest_ns == segment.APPEND_NS + 5
    assert covers_of(states(tmp_path / "data")) == {4, 5}


def test_deleted_segment_of_a_complete_build_is_tolerated(tmp_path: Path) -> None:
    made = filled(tmp_path)
    (part,) = made.top.glob("_sprawl/manifest/*/*-0001")
    gone = SegmentManifest(part.read_bytes())
    part.unlink()
    (made.top / gone.key).unlink()
    found, _ = restored(made, tmp_path / "data")
    assert (found.segments, found.records) == (2, 36 - gone.records)
    assert found.unfinished_builds == 0
    assert covers_of(states(tmp_path / "data")) == {10, 11}


def covers_of(found: dict[bytes, bytes]) -> set[int]:
    return {number(b"cover:", cover) for cover in named(found, b"cover:").values()}


@pytest.mark.medium
def test_batch_size_does_not_change_the_restored_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    made = filled(tmp_path)
    restored(made, tmp_path / "whole")
    monkeypatch.setattr(module, "STATES_PUT_MAX", 2)
    restored(made, tmp_path / "parts")
    whole, parts = states(tmp_path / "whole"), states(tmp_path / "parts")
    assert whole.keys() == parts.keys()
    # Each restore gets its own offsets, start number and history id.
    compared = (key for key in whole if not key.startswith((b"base:", b"txn:")))
    assert {key for key in compared if whole[key] != parts[key]} == {BOOT_STATE, HISTORY_STATE}


def corrupt_manifest(made: FolderBucket, manifest: SegmentManifest) -> str:
    made.put(copy_of(manifest), b"nothing")
    return copy_of(manifest)


def drop_data(made: FolderBucket, manifest: SegmentManifest) -> str:
    (made.top / manifest.key).unlink()
    return manifest.key


def shorten_data(made: FolderBucket, manifest: SegmentManifest) -> str:
    made.put(manifest.key, made.read(manifest.key)[:-1])
    return manifest.key


@pytest.mark.parametrize("corrupt", [corrupt_manifest, drop_data, shorten_data])
def test_corruption_aborts_cleanly_unless_skipped(
    tmp_path: Path, corrupt: Callable[[FolderBucket, SegmentManifest], str]
) -> None:
    made = filled(tmp_path)
    manifests = sorted(made.top.glob("_sprawl/manifest/*/*-0000"))
    key = corrupt(made, SegmentManifest(manifests[0].read_bytes()))
    with pytest.raises(ObjectDamaged, match=key):
        restored(made, tmp_path / "data")
    assert not (tmp_path / "data").exists()
    (tmp_path / "data").mkdir()
    with pytest.raises(ObjectDamaged, match=key):
        restored(made, tmp_path / "data")
    assert list((tmp_path / "data").iterdir()) == []
    found, skipped = restored(made, tmp_path / "data", skips=True)
    assert skipped == [key] and found.segments + found.unfinished_builds == 2


def test_non_empty_directory_is_rejected_and_untouched(tmp_path: Path) -> None:
    made, path = filled(tmp_path), tmp_path / "data"
    path.mkdir()
    (path / "mine").write_text("x")
    with pytest.raises(StartError, match=r"cannot use data directory .*/data: it is not empty"):
        restored(made, path)
    assert [entry.name for entry in path.iterdir()] == ["mine"]


def test_node_rejects_a_running_or_interrupted_restore(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    made, path, copy = filled(tmp_path), tmp_path / "data", tmp_path / "copy"
    merge = module.latest_topics

    def and_a_node_starts(*arguments: object) -> object:
        with pytest.raises(StartError, match=f"is in use by process {os.getpid()}"):
            open_directory(str(path), 7946, "", "1", lambda: "n")
        shutil.copytree(path, copy)  # Simulate a kill at this point.
        return merge(*arguments)  # type: ignore[arg-type]

    monkeypatch.setattr(module, "latest_topics", and_a_node_starts)
    restored(made, path)
    assert sorted(entry.name for entry in path.iterdir()) == [
        "LOCK",
        "first-epoch",
        "log",
        "node.json",
    ]
    with open_directory(str(copy), 7946, "", "1", lambda: "n") as directory:
        is_new = directory.identity.log_start == 0
        with pytest.raises(StartError, match="it is missing or empty, but there was a log"):
            LogStore(directory.path, disk_bytes_max=0, is_new=is_new, clock=SystemClock())


def test_missing_or_foreign_history_marker_is_rejected(tmp_path: Path) -> None:
    made = filled(tmp_path)
    history = json.loads(made.read("_sprawl/history"))
    made.put("_sprawl/history", json.dumps(history | {"cluster_id": "another"}).encode())
    with pytest.raises(ObjectDamaged, match="names cluster another"):
        restored(made, tmp_path / "data")
    (made.top / "_sprawl/history").unlink()
    with pytest.raises(ObjectNotFound):
        restored(made, tmp_path / "data")
    assert not (tmp_path / "data").exists()
