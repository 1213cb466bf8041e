"""The object store contract, tested against each server, each known behaviour and a directory."""

import threading
from dataclasses import replace

import pytest

from sprawl.cloud.store.location import StoreLocation
from sprawl.cloud.store.objects import Store, require_key
from sprawl.errors import ObjectExists, ObjectNotFound, StoreRefused, StoreUnreachable
from tests.support.cloud import servers
from tests.support.cloud.behaviours import BEHAVIOURS
from tests.unit.cloud.stores import KINDS, new_store, soon

pytestmark = pytest.mark.parametrize("kind", KINDS)
KEY = "cluster/data/day=2026-01-02/part-0000.parquet"


def test_put_and_get_round_trip(store: Store) -> None:
    data = bytes(range(256)) * 1000
    info = store.put(KEY, memoryview(data), soon())
    assert (info.key, info.size_bytes) == (KEY, len(data))
    assert store.get(KEY, soon()) == data


def test_empty_object_round_trip(store: Store) -> None:
    store.put(KEY, b"", soon())
    assert store.get(KEY, soon()) == b""
    assert store.head(KEY, soon()).size_bytes == 0


def test_a_clone_replaces_its_target_and_outlives_its_source(store: Store, kind: str) -> None:
    target = "cluster/_sprawl/trash/day=2026-01-02/part-0000"
    for data in (b"one", b"other"):
        store.put(KEY, data, soon())
        store.clone(KEY, target, soon())
    store.delete(KEY, soon())
    # After StoreRefused, the worker copies with a GET, which then finds that the source is missing.
    with pytest.raises(StoreRefused if kind == "seaweedfs" else ObjectNotFound):
        store.clone(KEY, target, soon())
    assert store.get(target, soon()) == b"other"


def test_put_overwrites(store: Store) -> None:
    first = store.put(KEY, b"one", soon())
    second = store.put(KEY, b"other", soon())
    assert store.get(KEY, soon()) == b"other"
    assert store.head(KEY, soon()).etag == second.etag != first.etag


@pytest.mark.medium
def test_create_only_does_not_overwrite(store: Store) -> None:
    store.put(KEY, b"one", soon(), create_only=True)
    with pytest.raises(ObjectExists):
        store.put(KEY, b"other", soon(), create_only=True)
    assert store.get(KEY, soon()) == b"one"


def test_exactly_one_concurrent_create_succeeds(store: Store, kind: str) -> None:
    if kind in {"s3s", "moto"}:
        pytest.skip("conditional puts are not atomic in s3s-fs and moto")
    is_atomic = kind not in BEHAVIOURS or BEHAVIOURS[kind].has_atomic_create
    assert store.supports_conditional_put("probe", soon()) is is_atomic
    won: list[bytes] = []
    start = threading.Barrier(6)

    def create(data: bytes) -> None:
        start.wait(60)
        try:
            store.put(KEY, data, soon(), create_only=True)
        except ObjectExists:
            return
        won.append(data)

    threads = [threading.Thread(target=create, args=[b"%d" % n]) for n in range(6)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert store.get(KEY, soon()) in won
    assert len(won) == 1 or not is_atomic


def test_only_an_unchanged_object_is_replaced(store: Store) -> None:
    store.put(KEY, b"first", soon())
    store.replace(KEY, b"first", b"second", soon())
    with pytest.raises(ObjectExists):
        store.replace(KEY, b"first", b"stale", soon())
    assert store.get(KEY, soon()) == b"second"


def test_lifecycle_rules_are_found(store: Store, kind: str) -> None:
    store.put(KEY, b"x", soon())
    found = [(one.action, one.when) for one in store.read_rules(KEY, soon())]
    assert found == ([("expire", "after 30 days")] if kind == "google-lifecycle" else [])


@pytest.mark.parametrize(
    ("start", "length", "expected"),
    [
        (0, 4, b"0123"),
        (4, 3, b"456"),
        (4, None, b"456789"),
        (8, 100, b"89"),
        (9, 1, b"9"),
        (10, 1, b""),
        (1000, None, b""),
        (3, 0, b""),
        (0, None, b"0123456789"),
    ],
)
def test_range_is_half_open_and_clipped_to_the_object(
    store: Store, start: int, length: int | None, expected: bytes
) -> None:
    store.put(KEY, b"0123456789", soon())
    assert store.get(KEY, soon(), start=start, length=length) == expected


def test_head_matches_the_put_result(store: Store) -> None:
    info = store.put(KEY, b"0123456789", soon())
    found = store.head(KEY, soon())
    assert (found.key, found.size_bytes, found.etag) == (KEY, 10, info.etag)
    assert found.modified_ns > 0


def test_missing_object_raises_not_found(store: Store) -> None:
    with pytest.raises(ObjectNotFound, match=KEY):
        store.get(KEY, soon())
    with pytest.raises(ObjectNotFound, match=KEY):
        store.head(KEY, soon())


def test_delete_is_idempotent(store: Store) -> None:
    store.put(KEY, b"x", soon())
    store.delete(KEY, soon())
    store.delete(KEY, soon())
    with pytest.raises(ObjectNotFound):
        store.head(KEY, soon())
    assert not store.page("", soon())


def test_listing_is_sorted_and_filtered_by_prefix(store: Store, kind: str) -> None:
    keys = ["a/1", "a/10", "a/2", "a-b/1", "b/1", "a/2/x=1-2@3"]
    keys.remove("a/2")
    for key in keys:
        store.put(key, key.encode(), soon())
    found = store.page("a/", soon())
    assert [info.key for info in found] == ["a/1", "a/10", "a/2/x=1-2@3"]
    assert [info.size_bytes for info in found] == [3, 4, 11]
    # SeaweedFS sorts each folder by itself, so it lists "a/" before "a-b/". The order of Sprawl's
    # keys is the same either way, because no folder's name is a prefix of its sibling's.
    keys.sort(key=lambda key: key.split("/") if kind == "seaweedfs" else key)
    assert [info.key for info in store.page("", soon())] == keys
    assert [info.key for info in store.page("a/1", soon())] == ["a/1", "a/10"]
    assert store.page("none/", soon()) == []


def test_listing_starts_after_a_name_that_is_no_key(store: Store) -> None:
    keys = [f"s/{cluster}/day={day}/x" for cluster in ("c1", "c2") for day in (1, 3)]
    for key in keys:
        store.put(key, b"x", soon())
    for prefix, after in (
        *(("s/", one) for one in ("s/", "s/c1/", "s/c10", "s/c20", keys[1])),
        *(("s/c1/", f"s/c1/day={day}/") for day in range(5)),
    ):
        expected = [key for key in keys if key.startswith(prefix) and key > after]
        for limit in (1, 10):
            found = store.page(prefix, soon(), after=after, limit=limit)
            assert [info.key for info in found] == expected[:limit], after


def test_listing_paginates(store: Store) -> None:
    keys = [f"p/{number:02}" for number in range(7)]
    for key in keys:
        store.put(key, b"x", soon())
    seen: list[str] = []
    while page := store.page("p/", soon(), after=seen[-1] if seen else "", limit=3):
        assert len(page) <= 3
        seen += [info.key for info in page]
    assert seen == keys


def test_prepare_keeps_existing_objects(store: Store, place: StoreLocation) -> None:
    store.put(KEY, b"x", soon())
    again = new_store(place)
    again.prepare(soon())
    assert again.get(KEY, soon()) == b"x"
    again.close()


def test_prepare_without_may_create_creates_no_bucket(store: Store, place: StoreLocation) -> None:
    store.prepare(soon(), may_create=False)
    missing = new_store(replace(place, bucket=servers.new_bucket()))
    for _ in range(2):
        with pytest.raises(ObjectNotFound):
            missing.prepare(soon(), may_create=False)
    missing.close()


def test_a_fresh_bucket_has_no_unfinished_uploads(store: Store) -> None:
    assert store.uploads("", soon()) == []


def test_expired_deadline_sends_no_request(store: Store) -> None:
    with pytest.raises(StoreUnreachable, match="deadline exceeded"):
        store.put(KEY, b"x", soon(0))
    with pytest.raises(ObjectNotFound):
        store.head(KEY, soon())


@pytest.mark.parametrize("key", ["", "/a", "a//b", "../a", "a/..", ".uploads/x", "a b", "a+b", "é"])
def test_invalid_key_is_rejected(store: Store, key: str) -> None:
    with pytest.raises(StoreRefused):
        require_key(key)
    with pytest.raises(StoreRefused):
        store.put(key, b"x", soon())
