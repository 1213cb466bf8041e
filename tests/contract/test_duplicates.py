"""Deduplication across crashes, and message lookup by client-supplied id."""

from pathlib import Path
from typing import Any

import httpx
import pytest

from tests.support.api.tiers import Start, ask, put, to_disk
from tests.support.cloud import servers
from tests.support.cloud.tier import settings_of, to_cloud
from tests.support.nodes.process import NodeProcess


def send(node: NodeProcess, topic: str, body: bytes, **headers: str) -> httpx.Response:
    """Publish one message. Underscores in header names become hyphens."""
    return httpx.post(
        f"{node.url}/v1/topics/{topic}/messages",
        content=body,
        headers={name.replace("_", "-"): value for name, value in headers.items()},
        timeout=60,
    )


def numbered(node: NodeProcess, topic: str, sequence: int, epoch: int = 0) -> httpx.Response:
    numbers = {"Producer_Id": "77", "Producer_Epoch": str(epoch), "Producer_Seq": str(sequence)}
    return send(node, topic, b"%d" % sequence, **numbers)


def receipt(response: httpx.Response) -> dict[str, Any]:
    """Return the receipt fields that locate a message."""
    assert response.is_success, response.text
    return {name: response.json()[name] for name in ("id", "partition", "offset", "timestamp")}


@pytest.mark.long
@pytest.mark.parametrize("is_moved", [False, True])
def test_retry_after_crash_returns_first_receipt(start: Start, *, is_moved: bool) -> None:
    node = start()
    first = send(node, "a", b"x", Idempotency_Key="mine")
    batches = [receipt(numbered(node, "n", sequence)) for sequence in range(7)]
    if is_moved:
        to_disk(node, "a")
    for _ in range(2):
        node.kill()
        node.start()
        again = send(node, "a", b"x", Idempotency_Key="mine")
        assert again.headers["Sprawl-Duplicate"] == "true"
        assert receipt(again) == receipt(first)
        other = send(node, "a", b"y", Idempotency_Key="mine")
        assert (other.status_code, other.json()["code"]) == (409, "idempotency_conflict")
        for sequence in range(2, 7):
            known = numbered(node, "n", sequence)
            assert known.headers["Sprawl-Duplicate"] == "true"
            assert receipt(known) == batches[sequence]
        assert numbered(node, "n", 1).json()["code"] == "sequence_too_old"
        assert numbered(node, "n", 8).json()["code"] == "sequence_gap"
        for path in ("/messages/mine", "/v1/messages/mine"):
            assert ask(node, path)["payload"] == "x"
    assert receipt(numbered(node, "n", 7))["offset"] == 7
    assert numbered(node, "n", 0, epoch=1).status_code == 201
    node.kill()
    node.start()
    assert numbered(node, "n", 8).json()["code"] == "producer_fenced"


@pytest.mark.long
def test_uploaded_messages_are_deduplicated_after_crash(start: Start, tmp_path: Path) -> None:
    node = start(**settings_of(f"file://{tmp_path}/objects", servers.new_bucket()))
    first = receipt(send(node, "a", b"x", Idempotency_Key="mine"))
    batches = [receipt(numbered(node, "a", sequence)) for sequence in range(7)]
    to_cloud(node, "a")
    for _ in range(2):
        node.kill()
        node.start()
        again = send(node, "a", b"x", Idempotency_Key="mine")
        assert (again.headers["Sprawl-Duplicate"], receipt(again)) == ("true", first)
        assert [receipt(numbered(node, "a", sequence)) for sequence in range(2, 7)] == batches[2:]
        found = ask(node, "/messages/mine")
        assert (found["payload"], found["storage_tier"]) == ("x", "cloud")
    assert receipt(numbered(node, "a", 7))["offset"] == 8


@pytest.mark.medium
def test_producer_continues_after_crash_loses_its_newest_batches(start: Start) -> None:
    node = start()
    put(node, "m", durability="memory")
    for sequence in range(20):
        assert numbered(node, "m", sequence).status_code == 201
    node.kill()
    node.start()
    assert numbered(node, "m", 20).status_code == 201
    assert numbered(node, "m", 22).json()["code"] == "sequence_gap"


@pytest.mark.medium
def test_lookup_by_client_id_after_deduplication_window(start: Start) -> None:
    node = start()
    put(node, "a", dedup_window_s=0)
    ids = [f"mine-{number}" for number in range(4)]
    for number, name in enumerate(ids):
        assert send(node, "a", name.encode(), Idempotency_Key=name).json()["offset"] == number
        if number == 1:
            to_disk(node, "a")
    for _ in range(2):
        for name in ids:
            assert ask(node, f"/v1/messages/{name}")["payload"] == name
            assert ask(node, f"/messages/{name}")["id"] == name
        assert httpx.get(f"{node.url}/v1/messages/nobodys", timeout=60).status_code == 404
        node.kill()
        node.start()


def test_lookup_by_client_id_after_deduplication_window_without_disk(start: Start) -> None:
    node = start(SPRAWL_STORAGE_DISK_ENABLED="false")
    put(node, "a", dedup_window_s=0)
    for name in ("one", "two"):
        assert send(node, "a", name.encode(), Idempotency_Key=name).status_code == 201
    for name in ("one", "two"):
        assert ask(node, f"/v1/messages/{name}")["payload"] == name
