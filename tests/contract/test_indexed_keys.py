"""Deduplication by idempotency keys that have left memory, and the absence of a key limit."""

import httpx
import pytest

from tests.support.api.keyed_publishes import FORMATS, as_duplicates, json_batch, raw
from tests.support.api.tiers import Start, flip_in_indexes, metric, offsets, put, to_disk
from tests.support.polling import until

OLD = [f"old-{number}" for number in range(60)]
NEW = [f"new-{number}" for number in range(60)]


@pytest.mark.medium
def test_every_format_returns_the_receipts_of_indexed_keys(start: Start) -> None:
    node = start()
    first = {topic: publish(node, topic, OLD) for topic, publish in FORMATS.items()}
    to_disk(node, "raw")
    assert metric(node, "sprawl_dedup_lookups_total") == 0
    mixed = [key for pair in zip(NEW, OLD, strict=True) for key in pair]
    for topic, publish in FORMATS.items():
        receipts = publish(node, topic, mixed)
        assert receipts[1::2] == as_duplicates(first[topic]), topic
        assert [receipt.offset for receipt in receipts[::2]] == list(range(60, 120)), topic
        assert offsets(node, topic) == list(range(120)), topic
    assert metric(node, "sprawl_dedup_lookups_total") == len(FORMATS) * len(OLD)
    assert metric(node, "sprawl_dedup_false_positives_total") == 0


@pytest.mark.medium
def test_a_corrupt_key_index_is_rebuilt_for_a_retry(start: Start) -> None:
    node = start()
    first = raw(node, "a", OLD)
    to_disk(node, "a")
    flip_in_indexes(node, 6)
    assert raw(node, "a", OLD) == as_duplicates(first)


@pytest.mark.medium
def test_a_message_in_a_deleted_window_is_reported_as_expired_by_key(start: Start) -> None:
    node, keys = start(), [f"key-{number}" for number in range(5_000)]
    json_batch(node, "a", keys)
    to_disk(node, "a")
    put(node, "a", retention={"age_s": 1})

    def is_window_deleted() -> bool:
        httpx.post(f"{node.url}/store/compact", timeout=60)
        return metric(node, "sprawl_disk_windows_dropped_total") > 0

    until(is_window_deleted, "retention deletes the window")
    expected = dict.fromkeys(keys[::500], (410, "message_expired"))
    expected["unknown"] = (404, "message_not_found")
    with httpx.Client(base_url=node.url, timeout=60) as http:
        for method, action in (("GET", ""), ("GET", ":explain"), ("POST", ":cancel")):
            for key, error in expected.items():
                response = http.request(method, f"/v1/messages/{key}{action}")
                assert (response.status_code, response.json()["code"]) == error, (key, action)


@pytest.mark.long
def test_two_million_keys_are_remembered_after_their_messages_are_deleted(start: Start) -> None:
    node, count, size = start(), 2_000_000, 5_000
    put(node, "a", retention={"count": 10})

    def publish(first: int):
        return json_batch(node, "a", list(map(str, range(first, first + size))))

    receipts, bytes_at = {}, {}
    for first in range(0, count, size):
        found = publish(first)
        assert (found[0].offset, found[-1].offset) == (first, first + size - 1)
        if first % 250_000 == 0:
            receipts[first] = found
        if first + size in (count // 2, count):
            to_disk(node, "a")
            bytes_at[first + size] = metric(node, "sprawl_dedup_memory_bytes")
    assert bytes_at[count] - bytes_at[count // 2] <= 8 * count // 2
    assert metric(node, "sprawl_dedup_lookups_total") <= 5
    until(lambda: metric(node, "sprawl_disk_windows") <= 2, "retention deletes the windows")
    for _ in range(2):
        assert count <= metric(node, "sprawl_dedup_keys") < 1.1 * count
        for first, found in receipts.items():
            assert publish(first) == as_duplicates(found)
        node.kill()
        node.start()
