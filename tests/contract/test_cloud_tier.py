"""Cloud tier: uploaded messages stay readable, are counted once and survive crashes.

Each test has its own node and bucket, backed by a directory, MinIO or a second S3 server.
"""

import base64
import json
import os
import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import httpx
import psutil
import pytest

from sprawl._native import all_entries, topic_id_parse, window_header
from sprawl.cloud.store.location import StoreLocation
from sprawl.cloud.store.objects import Deadline
from sprawl.cloud.store.worker import open_store
from sprawl.errors import ObjectNotFound
from sprawl.log.checkpoint.records import start_offset_states
from sprawl.log.cleanup.cleaning import Reclaimable, stage_cleaning
from sprawl.log.index.windows import window_of
from sprawl.log.store.log_store import FORMAT, LogStore
from sprawl.log.store.state_store import encode_counter
from sprawl.node.data.directory import open_directory
from sprawl.system.clock import SystemClock
from tests.support.api.tiers import (
    START,
    Start,
    ask,
    busy,
    content,
    flip_in_indexes,
    metric,
    offsets,
    partition,
    post,
    publish,
    publish_lines,
    publish_separately,
    put,
    read,
    tiers,
    to_disk,
)
from tests.support.cloud import servers
from tests.support.cloud.behaviours import OTHER_STORES
from tests.support.cloud.s3_proxy import Rule, S3Proxy, held, reset_at, status
from tests.support.cloud.tier import (
    KINDS,
    cloud,
    minio_place,
    s3s_place,
    seaweedfs_place,
    settings_of,
    to_cloud,
)
from tests.support.nodes.process import NodeProcess, StartFailed
from tests.support.polling import until

__all__ = ["cloud", "minio_place", "s3s_place", "seaweedfs_place"]  # fixtures


def require_rejected_move(node: NodeProcess, topic: str, why: str = "") -> None:
    """Check that a move to the cloud fails with the tier's error and has no effect."""
    before = counts(node)
    response = post(node, "/store/tiers", {"topic": topic, "tier": "cloud"})
    assert (response.status_code, response.json()["code"]) == (503, "unavailable"), response.text
    assert response.json()["error"].startswith(
        "Failed to set storage tier: the cloud tier is unavailable"
    )
    assert why in response.json()["error"]
    assert response.headers["Retry-After"] == "1"
    assert counts(node) == before


def everything(node: NodeProcess, topic: str) -> list[dict[str, Any]]:
    """Read every page of a topic."""
    found: list[dict[str, Any]] = []
    url = f"{node.url}/v1/topics/{topic}/messages?from=earliest&limit=1000"
    while True:
        page = httpx.get(url, timeout=60)
        assert page.status_code == 200, page.text
        found += page.json()["messages"]
        if page.json()["up_to_date"]:
            return found
        cursor = page.json()["cursor"]
        url = f"{node.url}/v1/topics/{topic}/messages?from=cursor:{cursor}&limit=1000"


def half_clean(directory: Path, topic_id: int, start_offset: int) -> None:
    """Edit a stopped node's log to simulate a crash while cleaning its largest window."""
    with LogStore(directory, disk_bytes_max=0, is_new=False, clock=SystemClock()) as store:
        store.state.put(start_offset_states([(topic_id, 0, start_offset)]))
        headers = [window_header(value) for key, value in store.index.items() if key[8] == 0]
        window = window_of(max(headers, key=lambda header: header["batches"]))
        entries = [
            entry
            for _, value in store.index.items(window.first_lsn.to_bytes(8, "big") + b"\1")
            for entry in all_entries(value)
        ]
        kept = sorted(
            (window.first_lsn + lsn, window.first_lsn + lsn + length)
            for topic, _, base, records, lsn, length in entries
            if topic != topic_id or base + records > start_offset
        )
        assert 0 < len(kept) < len(entries) / 2
        steps = store.clean_window(stage_cleaning(store, Reclaimable(window, kept))[0])
        # Apply only the states and the first part of the log. The index still lists removed data.
        next(steps)
        next(steps)
        steps.close()


def counts(node: NodeProcess) -> tuple[int, int, int]:
    reported = ask(node, "/store")
    return tuple(reported[tier]["messages"] for tier in ("memory", "disk", "cloud"))


@pytest.mark.medium
def test_partly_cleaned_window_uploads_remaining_messages(start: Start, tmp_path: Path) -> None:
    node = start()
    for _ in range(30):
        publish(node, "busy", 10, size=2_000)
    publish(node, "quiet", 1)
    to_disk(node, "busy")
    topic_id = topic_id_parse(ask(node, "/v1/topics/busy")["topic_id"])
    assert topic_id is not None
    assert node.stop() == 0
    half_clean(node.directory, topic_id, 290)
    node.settings |= settings_of(f"file://{tmp_path}/objects", servers.new_bucket())
    node.start()
    for _ in range(2):
        assert offsets(node, "busy") == list(range(290, 300))
        assert offsets(node, "quiet") == [0]
        to_cloud(node, "busy")
        until(lambda: counts(node) == (0, 0, 11), "topic quiet is uploaded too")
    assert "damaged" not in node.log.read_text()


@pytest.mark.parametrize("kind", [*KINDS, *OTHER_STORES])
def test_upload_preserves_content_and_offsets(start: Start, cloud: dict[str, str]) -> None:
    node = start(**cloud)
    put(node, "a", partitions=3)
    sent = {"topic": "a", "payload": "häß", "key": "k", "id": "mine", "ttl": 3600}
    first = post(node, "/publish", sent).json()
    publish(node, "a", 2000, size=100)
    publish(node, "b", 10)
    before = everything(node, "a")
    one = ask(node, f"/v1/messages/{first['message_id']}")
    to_cloud(node, "a")
    until(lambda: counts(node) == (0, 0, 2011), "topic b is uploaded too")
    assert everything(node, "a") == before
    assert ask(node, f"/v1/messages/{first['message_id']}") == one
    found = ask(node, f"/messages/{first['message_id']}")
    assert (found["payload"], found["storage_tier"]) == ("häß", "cloud")
    publish(node, "a", 5)
    assert counts(node) == (5, 0, 2011)
    reported = ask(node, "/store")["cloud"]
    assert reported["enabled"] and not reported["degraded"]
    assert reported["endpoint"] == cloud["MINIO_ENDPOINT"]
    assert reported["bucket"] == cloud["SPRAWL_STORAGE_CLOUD_BUCKET"]
    assert (reported["topics"], reported["stored_messages"]) == (["a", "b"], 2011)
    assert reported["stored_bytes"] > 0
    assert ask(node, "/topics/b")["storage_tier"] == "cloud"
    assert ask(node, "/store/tiers")["tiers"] == ["memory", "disk", "cloud"]
    stats = tiers(node)["cloud"]
    assert (stats["state"], stats["last_error"], stats["messages"]) == ("ok", None, 2011)
    for stop in (node.stop, node.kill):
        stop()
        node.start()
        assert counts(node) == (0, 5, 2011)
        assert len(everything(node, "a")) == 2006
        assert offsets(node, "b") == list(range(10))
        assert ask(node, "/topics/a")["oldest_message"] is not None
    ranges = [(p["low_offset"], p["high_offset"]) for p in ask(node, "/v1/topics/a")["partitions"]]
    assert sum(end_offset - start_offset for start_offset, end_offset in ranges) == 2006


@pytest.mark.medium
@pytest.mark.parametrize("tier", ["disk", "cloud"])
def test_requested_move_completes_during_publishing(
    start: Start, tmp_path: Path, tier: str
) -> None:
    # Age-based eviction from memory would take an hour.
    node = start(**settings_of(f"file://{tmp_path}/objects", "sprawl-busy"))
    publish(node, "a", 100)
    with busy(node, "b"):
        post(node, "/store/tiers", {"topic": "a", "tier": tier})

        def is_there() -> bool:
            (held,) = ask(node, "/v1/topics/a")["partitions"]
            return bool(held["tiers"][tier]["messages"] == 100)

        until(is_there, f"topic a is in the {tier} tier")
    assert offsets(node, "a") == list(range(100))


@pytest.mark.medium
def test_window_with_corrupt_index_is_fully_uploaded(start: Start, tmp_path: Path) -> None:
    node = start(**settings_of(f"file://{tmp_path}/objects", "sprawl-index"))
    for topic in ("a", "b"):
        publish(node, topic, 200)
        to_disk(node, topic)
    flip_in_indexes(node, section=1)
    for topic in ("a", "b"):
        to_cloud(node, topic)
        assert offsets(node, topic) == list(range(200))
    assert metric(node, "sprawl_disk_indexes_rebuilt_total") >= 1
    assert node.stop() == 0


@pytest.mark.long
def test_age_thresholds_move_message_through_all_tiers(start: Start, tmp_path: Path) -> None:
    node = start(
        **settings_of(f"file://{tmp_path}/objects", "sprawl-ages"),
        SPRAWL_STORAGE_MEMORY_TO_DISK_AGE="1",
        SPRAWL_STORAGE_DISK_TO_CLOUD_AGE="2",
    )
    publish(node, "a", 7)
    assert sum(counts(node)) == 7
    sent = 7

    def moves_on() -> bool:
        nonlocal sent
        publish(node, "a", 1)
        sent += 1
        return counts(node)[2] >= 7

    # Continuous publishing must not keep older messages from moving.
    until(moves_on, "the oldest messages are uploaded")
    until(lambda: counts(node) == (0, 0, sent), "all messages are uploaded")
    assert offsets(node, "a") == list(range(sent))
    # An idle node stops uploading: records of a move do not trigger another move.
    segments = tiers(node)["cloud"]["segments"]
    until(lambda: tiers(node)["disk"]["windows"] == 0, "all windows are deleted")
    assert tiers(node)["cloud"]["segments"] == segments


@pytest.mark.medium
def test_full_disk_tier_uploads_oldest_messages_early(start: Start, tmp_path: Path) -> None:
    node = start(
        **settings_of(f"file://{tmp_path}/objects", "sprawl-size"),
        SPRAWL_STORAGE_DISK_MAX_SIZE=str(4 * 1024 * 1024),
    )

    def is_taken() -> bool:
        response = post(node, "/publish", {"topic": "a", "payload": "x" * 262_144})
        # The size limit causes 507 until the oldest messages have moved.
        assert response.status_code in (200, 507), response.text
        return response.status_code == 200

    for _ in range(24):
        until(is_taken, "a publish is accepted")
    until(lambda: counts(node)[2] > 0, "the oldest messages are uploaded")
    assert sum(counts(node)) == 24 == len(everything(node, "a"))


@pytest.mark.medium
def test_streams_and_time_seeks_read_cloud_tier(start: Start, tmp_path: Path) -> None:
    node = start(**settings_of(f"file://{tmp_path}/objects", "sprawl-times"))
    publish(node, "a", 100)
    to_cloud(node, "a")
    time.sleep(0.01)
    between = time.time_ns()
    publish(node, "a", 50)
    to_cloud(node, "a")
    publish(node, "a", 1)
    stamp = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(between / 1e9))
    since = f"time:{stamp}.{between % 10**9:09}Z"
    found = [m["offset"] for m in read(node, "a", since).json()["messages"]]
    assert found == list(range(100, 151))
    assert read(node, "a", "offset:120").json()["messages"][0]["offset"] == 120
    url = f"{node.url}/v1/topics/a/messages?from=earliest&limit=151"
    with httpx.stream("GET", url, headers={"Accept": "text/event-stream"}, timeout=60) as stream:
        ids = []
        for line in stream.iter_lines():
            if line.startswith("data:"):
                ids.append(json.loads(line[5:])["offset"])
            if len(ids) == 151:
                break
    assert ids == list(range(151))


@pytest.mark.long
def test_retention_and_ttl_apply_to_cloud_tier(start: Start, tmp_path: Path) -> None:
    node = start(**settings_of(f"file://{tmp_path}/objects", "sprawl-retention"))
    for _ in range(4):
        publish(node, "a", 5)
        to_cloud(node, "a")
    publish(node, "a", 3)
    put(node, "a", retention={"count": 11})
    until(lambda: offsets(node, "a") == list(range(12, 23)), "the oldest messages are removed")
    assert read(node, "a", "offset:11").status_code == 410
    assert counts(node) == (3, 0, 8)
    # This waits for a maintenance round, and thus until the log start offset is synced.
    assert post(node, "/store/compact", {}).status_code == 200
    node.kill()
    node.start()
    assert offsets(node, "a") == list(range(12, 23))
    assert partition(node, "a")["low_offset"] == 12
    put(node, "b", ttl_s=1)
    publish(node, "b", 9)
    to_cloud(node, "b")
    until(lambda: offsets(node, "b") == [], "the messages expire")
    until(lambda: sum(counts(node)) == 11, "counts exclude expired messages")


@pytest.mark.long
def test_cloud_message_is_found_by_publisher_id(start: Start, tmp_path: Path) -> None:
    node = start(**settings_of(f"file://{tmp_path}/objects", "sprawl-ids"))
    put(node, "a", dedup_window_s=1)
    post(node, "/publish", {"topic": "a", "payload": "one", "id": "mine"})
    to_cloud(node, "a")

    def is_stored_again() -> bool:
        response = post(node, "/publish", {"topic": "a", "payload": "two", "id": "other"})
        return response.headers.get("Sprawl-Duplicate") != "true"

    assert is_stored_again()
    until(is_stored_again, "the deduplication window ends")
    for _ in range(2):
        found = ask(node, "/messages/mine")
        assert (found["payload"], found["storage_tier"]) == ("one", "cloud")
        assert ask(node, "/v1/messages/mine")["offset"] == 0
        node.kill()
        node.start()


@pytest.mark.long
def test_oldest_cloud_timestamp_belongs_to_readable_message(start: Start, tmp_path: Path) -> None:
    node = start(**settings_of(f"file://{tmp_path}/objects", "sprawl-oldest"))
    since = publish_separately(node, "a", [1, 1, 3600, 3600, 3600, 3600])
    to_cloud(node, "a")

    def oldest() -> object:
        return tiers(node)["cloud"]["oldest"]

    until(lambda: oldest() == since[2], "the first two messages expire")
    put(node, "a", retention={"count": 2})
    until(lambda: oldest() == since[4], "the next two messages are removed")
    until(lambda: metric(node, "sprawl_unsynced_bytes") == 0, "the log start offset is synced")
    node.kill()
    node.start()
    until(lambda: oldest() == since[4], "the timestamp is recovered")


@pytest.mark.long
@pytest.mark.parametrize("is_orderly", [True, False])
def test_counts_with_per_message_ttl_survive_restart(
    start: Start, tmp_path: Path, is_orderly: bool
) -> None:
    node = start(**settings_of(f"file://{tmp_path}/objects", "sprawl-mixed"))
    publish_lines(node, "a", [{"payload": "x", "ttl_s": ttl_s} for ttl_s in (0, 1, 3600) * 10])
    to_cloud(node, "a")
    live = [offset for offset in range(30) if offset % 3 != 1]
    until(lambda: counts(node) == (0, 0, 20), "a third of the messages expire")
    held = partition(node, "a")["tiers"]["cloud"]
    if is_orderly:
        assert node.stop() == 0
    else:
        node.kill()
    node.start()
    until(lambda: counts(node) == (0, 0, 20), "counts exclude expired messages")
    assert partition(node, "a")["tiers"]["cloud"] == held
    assert offsets(node, "a") == live
    # The newest readable messages are retained. Expired ones do not count toward the limit.
    put(node, "a", retention={"count": 7})
    until(lambda: offsets(node, "a") == live[-7:], "the oldest messages are removed")
    assert counts(node) == (0, 0, 7)


@pytest.mark.parametrize("kind", [*KINDS, *OTHER_STORES])
@pytest.mark.long
def test_crash_during_upload_loses_nothing(start: Start, cloud: dict[str, str]) -> None:
    node = start(**cloud)
    total = 0
    for round_ in range(6):
        publish(node, "a", 500, size=200)
        total += 500
        post(node, "/store/tiers", {"topic": "a", "tier": "cloud"})
        time.sleep(0.05 * round_)
        node.kill()
        node.start()
        assert offsets(node, "a") == list(range(total))
        assert sum(counts(node)) == total
    to_cloud(node, "a")
    assert offsets(node, "a") == list(range(total))


@pytest.mark.medium
def test_killed_worker_is_replaced(start: Start, tmp_path: Path) -> None:
    node = start(**settings_of(f"file://{tmp_path}/objects", "sprawl-worker"))
    publish(node, "a", 1000)
    to_cloud(node, "a")
    (worker,) = psutil.Process(node.pid).children()
    worker.kill()
    # Requests fail with a retryable error until the node detects that the worker has exited.
    worker.wait(10)
    assert len(offsets(node, "a")) == 1000
    publish(node, "a", 10)
    to_cloud(node, "a")
    assert len(offsets(node, "a")) == 1010


@pytest.mark.medium
def test_store_outage_degrades_tier_while_node_serves(start: Start) -> None:
    node = start(**settings_of("http://127.0.0.1:9", "sprawl-away", "access", "secret-of-the-test"))
    publish(node, "a", 10)
    require_rejected_move(node, "a")
    to_disk(node, "a")
    reported = ask(node, "/store")["cloud"]
    assert (reported["enabled"], reported["degraded"], reported["messages"]) == (True, True, 0)
    until(
        lambda: "refused" in ask(node, "/store")["cloud"].get("last_error", ""),
        "the error is reported",
    )
    assert counts(node) == (0, 10, 0)
    assert offsets(node, "a") == list(range(10))
    assert metric(node, "sprawl_cloud_degraded") == 1
    assert node.stop() == 0
    assert "secret-of-the-test" not in node.log.read_text()


@pytest.fixture
def silent() -> Iterator[str]:
    """Yield an endpoint that accepts connections and never responds."""
    with socket.create_server(("127.0.0.1", 0), backlog=100) as listener:
        yield f"http://127.0.0.1:{listener.getsockname()[1]}"


@pytest.mark.long
def test_node_serves_and_stops_with_unresponsive_store(silent: str, tmp_path: Path) -> None:
    settings = START | settings_of(silent, "sprawl-silent", "access", "secret")
    with NodeProcess(tmp_path / "data", tmp_path / "log", settings, "long-cloud-timeouts") as node:
        node.start("/health")
        publish(node, "a", 10)
        assert offsets(node, "a") == list(range(10))
        response = httpx.get(f"{node.url}/ready", timeout=60)
        assert (response.status_code, response.json()["code"]) == (503, "starting")
        assert node.stop() == 0
        node.settings["SPRAWL_STORAGE_CLOUD_ENABLED"] = "false"
        node.start()
        assert offsets(node, "a") == list(range(10))


@pytest.mark.medium
def test_unresponsive_store_degrades_tier(silent: str, tmp_path: Path) -> None:
    settings = START | settings_of(silent, "sprawl-silent", "access", "secret")
    with NodeProcess(tmp_path / "data", tmp_path / "log", settings, "short-cloud-timeouts") as node:
        node.start()
        assert tiers(node)["cloud"]["state"] == "degraded"
        publish(node, "a", 10)
        require_rejected_move(node, "a")


@pytest.mark.long
@pytest.mark.needs("minio")
def test_messages_published_before_store_denies_access_are_kept(
    minio_place: StoreLocation, tmp_path: Path
) -> None:
    host, port = minio_place.host.split(":")
    may_answer = threading.Event()
    with S3Proxy(host, int(port)) as proxy:
        proxy.add(Rule(held(may_answer), count=None))
        place = servers.through(minio_place, proxy.endpoint)
        right = settings_of(place.url, servers.new_bucket(), place.access_key, place.secret_key)
        settings = START | right | {"MINIO_SECRET_KEY": "not-the-secret"}
        with NodeProcess(
            tmp_path / "data", tmp_path / "log", settings, "long-cloud-timeouts"
        ) as node:
            node.start("/health")
            publish(node, "a", 10)
            put(node, "quick", durability="memory")
            publish(node, "quick", 3)
            may_answer.set()
            assert node.wait(60) == 1
            assert "does not accept the keys" in node.log.read_text().splitlines()[-1]
            node.settings |= right
            node.start()
            assert offsets(node, "a") == list(range(10))
            # As after a clean shutdown, no loss is reported.
            publish(node, "quick", 1)
            assert offsets(node, "quick") == [0, 1, 2, 3]
            assert "lost_tail" not in read(node, "quick").text


@pytest.mark.long
@pytest.mark.needs("minio")
def test_tier_recovers_after_store_outage(start: Start, minio_place: StoreLocation) -> None:
    host, port = minio_place.host.split(":")
    with S3Proxy(host, int(port)) as proxy:
        place = servers.through(minio_place, proxy.endpoint)
        settings = settings_of(place.url, servers.new_bucket(), place.access_key, place.secret_key)
        node = start(**settings)
        publish(node, "a", 300)
        to_cloud(node, "a")
        proxy.add(Rule(status(503, "ServiceUnavailable"), count=None))
        publish(node, "a", 20)
        require_rejected_move(node, "a", "ServiceUnavailable")
        assert ask(node, "/store")["cloud"]["degraded"]
        assert read(node, "a", "offset:300").status_code == 200
        proxy.clear()
        until(lambda: not ask(node, "/store")["cloud"]["degraded"], "the tier recovers")
        to_cloud(node, "a")
        assert counts(node) == (0, 0, 320)
        assert offsets(node, "a") == list(range(320))


@pytest.mark.long
@pytest.mark.needs("minio")
def test_wrong_credentials_on_restart_leave_directory_unchanged(
    start: Start, minio_place: StoreLocation, tmp_path: Path
) -> None:
    place = replace(minio_place, bucket=servers.new_bucket())
    node = start(**settings_of(place.url, place.bucket, place.access_key, place.secret_key))
    assert node.stop() == 0
    before = content(tmp_path / "data")
    node.settings["MINIO_SECRET_KEY"] = "not-the-secret"
    node.program = "blocking-cloud-check"
    with pytest.raises(StartFailed, match="does not accept the keys") as failed:
        node.start()
    assert (failed.value.status, "listening" in failed.value.text) == (1, False)
    assert content(tmp_path / "data") == before


@pytest.mark.medium
@pytest.mark.needs("minio")
def test_wrong_credentials_fail_startup_with_one_line(
    minio_place: StoreLocation, tmp_path: Path
) -> None:
    settings = settings_of(
        minio_place.url, servers.new_bucket(), minio_place.access_key, "not-the-secret"
    )
    data, log = tmp_path / "data", tmp_path / "log"
    with (
        NodeProcess(data, log, START | settings, "blocking-cloud-check") as node,
        pytest.raises(StartFailed) as failed,
    ):
        node.start()
    assert failed.value.status == 1
    assert "not-the-secret" not in failed.value.text
    (line,) = failed.value.text.splitlines()
    assert "does not accept the keys" in line and "SPRAWL_S3_SECRET_KEY" in line
    assert not (tmp_path / "data").exists()


@pytest.mark.medium
def test_bucket_creation_failure_fails_startup_with_one_line(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    settings = settings_of(f"file://{tmp_path}/file/objects", "sprawl-never")
    with (
        NodeProcess(
            tmp_path / "data", tmp_path / "log", START | settings, "blocking-cloud-check"
        ) as node,
        pytest.raises(StartFailed) as failed,
    ):
        node.start()
    (line,) = failed.value.text.splitlines()
    assert "cannot create its directory" in line
    assert (failed.value.status, (tmp_path / "data").exists()) == (1, False)


@pytest.mark.medium
def test_object_directory_can_be_inside_new_data_directory(tmp_path: Path) -> None:
    settings = settings_of(f"file://{tmp_path}/data/objects", "sprawl-inside")
    with NodeProcess(
        tmp_path / "data", tmp_path / "log", START | settings, "blocking-cloud-check"
    ) as node:
        node.start()
        publish(node, "a", 3)
        to_cloud(node, "a")
        assert node.stop() == 0
        node.start()
        assert offsets(node, "a") == [0, 1, 2]


@pytest.mark.medium
@pytest.mark.needs("minio")
@pytest.mark.parametrize("why", ["log format", "Not a directory"])
def test_no_bucket_is_created_if_data_directory_is_rejected(
    minio_place: StoreLocation, tmp_path: Path, why: str
) -> None:
    place = replace(minio_place, bucket=servers.new_bucket())
    settings = settings_of(place.url, place.bucket, place.access_key, place.secret_key)
    (tmp_path / "file").touch()
    path = tmp_path / ("data" if why == "log format" else "file/data")
    with NodeProcess(path, tmp_path / "log", START | settings, "blocking-cloud-check") as node:
        if why == "log format":
            open_directory(str(path), node.bind_port, "", "0.1.0", lambda: "mine").release()
            with LogStore(path, disk_bytes_max=0, is_new=True, clock=SystemClock()) as log:
                log.state.put({b"format": encode_counter(FORMAT + 1)})
        with pytest.raises(StartFailed) as failed:
            node.start()
    (line,) = failed.value.text.splitlines()
    assert why in line
    store = open_store(place)
    with pytest.raises(ObjectNotFound):
        store.prepare(Deadline(SystemClock(), 60), may_create=False)
    store.close()


@pytest.mark.long
def test_objects_of_another_log_are_not_modified(start: Start, tmp_path: Path) -> None:
    settings = settings_of(f"file://{tmp_path}/objects", "sprawl-foreign")
    node = start(**settings)
    publish(node, "a", 10)
    to_cloud(node, "a")
    assert node.stop() == 0
    (history,) = (tmp_path / "objects").rglob("history")
    document = json.loads(history.read_text())
    history.write_text(json.dumps(document | {"history": "0" * 32}))
    node.program = "blocking-cloud-check"
    kept, local = content(tmp_path / "objects"), content(tmp_path / "data")
    with pytest.raises(StartFailed, match="holds objects of another log under sprawl/") as failed:
        node.start()
    assert (failed.value.status, "listening" in failed.value.text) == (1, False)
    assert (content(tmp_path / "objects"), content(tmp_path / "data")) == (kept, local)


@pytest.mark.long
def test_bucket_missing_uploaded_messages_is_rejected_without_changes(
    start: Start, tmp_path: Path
) -> None:
    right = settings_of(f"file://{tmp_path}/objects", "sprawl-right")
    node = start(**right)
    publish(node, "a", 10)
    to_cloud(node, "a")
    put(node, "quick", durability="memory")
    publish(node, "quick", 3)
    assert node.stop() == 0
    node.settings |= settings_of(f"file://{tmp_path}/objects", "sprawl-wrong")
    before = content(tmp_path / "data")
    node.program = "blocking-cloud-check"
    with pytest.raises(StartFailed) as failed:
        node.start()
    assert (failed.value.status, "listening" in failed.value.text) == (1, False)
    assert content(tmp_path / "data") == before
    last = failed.value.text.splitlines()[-1]
    assert "bucket sprawl-wrong at" in last and "SPRAWL_S3_BUCKET" in last
    assert [path.name for path in (tmp_path / "objects").iterdir()] == ["sprawl-right"]
    node.settings |= right
    node.start()
    # As after a clean shutdown, no loss is reported.
    publish(node, "quick", 1)
    response = read(node, "quick")
    assert [message["offset"] for message in response.json()["messages"]] == [0, 1, 2, 3]
    assert "lost_tail" not in response.text
    assert offsets(node, "a") == list(range(10))


@pytest.mark.long
@pytest.mark.parametrize("is_emptied", [False, True], ids=["gone", "emptied"])
def test_missing_bucket_is_awaited_and_not_recreated(
    start: Start, tmp_path: Path, is_emptied: bool
) -> None:
    node = start(**settings_of(f"file://{tmp_path}/objects", "sprawl-vanishes"))
    publish(node, "a", 10)
    to_cloud(node, "a")
    publish(node, "b", 5)
    bucket = tmp_path / "objects" / "sprawl-vanishes"
    bucket.rename(tmp_path / "kept")
    if is_emptied:
        bucket.mkdir()
    response = read(node, "a")
    assert response.status_code == 503 and "Retry-After" in response.headers
    reported = tiers(node)["cloud"]
    assert reported["state"] == "degraded"
    assert "bucket sprawl-vanishes at" in reported["last_error"]
    require_rejected_move(node, "b", "does not belong to this log")
    assert bucket.exists() == is_emptied
    if is_emptied:
        # This fails if anything was written there.
        bucket.rmdir()
    (tmp_path / "kept").rename(bucket)
    until(lambda: tiers(node)["cloud"]["state"] == "ok", "the tier recovers")
    assert offsets(node, "a") == list(range(10))
    to_cloud(node, "b")
    assert offsets(node, "b") == list(range(5))


@pytest.mark.long
@pytest.mark.needs("minio")
def test_foreign_objects_found_after_startup_degrade_tier(
    start: Start, minio_place: StoreLocation
) -> None:
    host, port = minio_place.host.split(":")
    with S3Proxy(host, int(port)) as proxy:
        place = replace(servers.through(minio_place, proxy.endpoint), bucket=servers.new_bucket())
        node = start(**settings_of(place.url, place.bucket, place.access_key, place.secret_key))
        assert node.stop() == 0
        store, soon = open_store(place), Deadline(SystemClock(), 60)
        (history,) = (one for one in store.page("sprawl/", soon) if one.key.endswith("/history"))
        document = json.loads(store.get(history.key, soon))
        store.put(history.key, json.dumps(document | {"history": "0" * 32}).encode(), soon)
        store.close()
        proxy.add(Rule(reset_at(0), count=None))
        node.program = "short-cloud-timeouts"
        node.start()
        publish(node, "a", 10)
        assert tiers(node)["cloud"]["state"] == "degraded"
        proxy.clear()
        until(
            lambda: "another log" in tiers(node)["cloud"]["last_error"],
            "the foreign log is detected",
        )
        assert offsets(node, "a") == list(range(10))
        assert node.stop() == 0


@pytest.mark.medium
def test_foreign_bucket_is_not_reported_as_corruption(start: Start, tmp_path: Path) -> None:
    node = start(**settings_of(f"file://{tmp_path}/objects", "sprawl-other"))
    publish(node, "a", 10)
    to_cloud(node, "a")
    (history,) = (tmp_path / "objects").rglob("history")
    (segment,) = (tmp_path / "objects").rglob("*.parquet")
    kept = {path: path.read_bytes() for path in (history, segment)}
    history.write_text(json.dumps(json.loads(kept[history]) | {"history": "0" * 32}))
    segment.write_bytes(bytes(len(kept[segment])))
    response = read(node, "a")
    assert (response.status_code, "Retry-After" in response.headers) == (503, True), response.text
    assert tiers(node)["cloud"]["damaged_count"] == 0
    for path, data in kept.items():
        path.write_bytes(data)
    until(lambda: tiers(node)["cloud"]["state"] == "ok", "the tier recovers")
    assert offsets(node, "a") == list(range(10))


@pytest.mark.medium
def test_missing_or_modified_segment_is_reported_as_gap(start: Start, tmp_path: Path) -> None:
    node = start(**settings_of(f"file://{tmp_path}/objects", "sprawl-corrupt"))
    publish(node, "a", 10)
    to_cloud(node, "a")
    publish(node, "a", 10)
    to_cloud(node, "a")
    publish(node, "a", 1)
    first, second = sorted((tmp_path / "objects").rglob("*.parquet"), key=os.path.getmtime)
    first.unlink()
    data = bytearray(second.read_bytes())
    # In the row group. Most of so small a file is its footer, which reads do not use.
    data[100] ^= 4
    second.write_bytes(data)
    topic_id = ask(node, "/v1/topics/a")["topic_id"]
    for _ in range(2):
        response = read(node, "a")
        assert response.status_code == 200
        assert [m["offset"] for m in response.json()["messages"]] == [20]
        assert "damaged" in response.text
        one = httpx.get(f"{node.url}/messages/{topic_id}-0-15", timeout=60)
        assert one.status_code == 410
        assert "offset 15 is damaged in the cloud" in one.text
        # Each corrupt range counts once regardless of reads, and none counts against the disk tier.
        reported = tiers(node)
        assert [(d["from"], d["to"]) for d in reported["cloud"]["damaged"]] == [(0, 10), (10, 20)]
        assert {d["topic_id"] for d in reported["cloud"]["damaged"]} == {topic_id}
        assert (reported["cloud"]["damaged_count"], reported["disk"]["damaged_count"]) == (2, 0)
        assert metric(node, "sprawl_cloud_damaged_ranges_total") == 2
    assert "corrupt segment" in node.log.read_text()


@pytest.mark.long
def test_nonempty_cloud_tier_cannot_be_disabled(start: Start, tmp_path: Path) -> None:
    settings = settings_of(f"file://{tmp_path}/objects", "sprawl-off")
    node = start(**settings)
    publish(node, "a", 1)
    to_cloud(node, "a")
    assert node.stop() == 0
    before = content(tmp_path / "data")
    node.settings["SPRAWL_STORAGE_CLOUD_ENABLED"] = "false"
    with pytest.raises(StartFailed) as failed:
        node.start()
    assert failed.value.status == 1
    assert failed.value.text == (
        f"the log in {tmp_path}/data/log has messages in the cloud tier, which is off: "
        "set SPRAWL_STORAGE_CLOUD_ENABLED=true with its endpoint and keys\n"
    )
    assert content(tmp_path / "data") == before


@pytest.mark.medium
def test_cloud_read_of_one_partition_needs_few_requests(start: Start, tmp_path: Path) -> None:
    node = start(**settings_of(f"file://{tmp_path}/objects", "sprawl-requests"))
    for topic in range(20):
        publish(node, f"t{topic}", 1000, size=100)
    to_cloud(node, "t7")
    before = metric(node, "sprawl_cloud_requests_total")
    url = f"{node.url}/v1/topics/t7/messages?from=earliest&limit=1000"
    assert len(httpx.get(url, timeout=60).json()["messages"]) == 1000
    assert metric(node, "sprawl_cloud_requests_total") - before <= 3


@pytest.mark.long
def test_each_tier_reports_timestamps_with_many_topics(start: Start, tmp_path: Path) -> None:
    node = start(**settings_of(f"file://{tmp_path}/objects", servers.new_bucket()))
    paths = [f"/v1/topics/empty-{number}" for number in range(1_000)]
    with httpx.Client(base_url=node.url, timeout=60) as http, ThreadPoolExecutor(16) as clients:
        made = clients.map(lambda path: http.put(path, json={}).status_code, paths)
        assert set(made) == {201}

    def times() -> dict[str, tuple[str | None, str | None]]:
        held, reported = ask(node, "/store"), tiers(node)
        found = {name: (tier["oldest"], tier["newest"]) for name, tier in reported.items()}
        for name, pair in found.items():
            assert (held[name]["oldest_message"], held[name]["newest_message"]) == pair
        return found

    (first,) = publish_separately(node, "a", [3600])
    assert times().keys() == {"memory", "disk", "cloud"}
    assert times()["disk"] == times()["cloud"] == (None, None)
    to_cloud(node, "a")
    assert times()["memory"] == times()["disk"] == (None, None)
    (second,) = publish_separately(node, "b", [3600])
    to_disk(node, "b")
    (third,) = publish_separately(node, "c", [3600])
    reported = times()
    assert reported["cloud"] == (first, first)
    # The log's internal records count too.
    oldest, newest = reported["disk"]
    assert oldest and newest and first <= oldest <= second <= newest <= third
    oldest, newest = reported["memory"]
    assert oldest and second <= oldest <= third == newest


@pytest.mark.medium
def test_binary_values_and_headers_round_trip(start: Start, tmp_path: Path) -> None:
    node = start(**settings_of(f"file://{tmp_path}/objects", "sprawl-bytes"))
    value = bytes(range(256)) * 40
    url = f"{node.url}/v1/topics/a/messages"
    headers = {"Sprawl-Key": "k", "Sprawl-Header-Trace": "t-1", "Content-Type": "image/png"}
    assert httpx.post(url, content=value, headers=headers, timeout=60).status_code == 201
    kept = read(node, "a").json()["messages"][0]
    to_cloud(node, "a")
    (found,) = read(node, "a").json()["messages"]
    assert found == kept
    assert base64.b64decode(found["base64"]) == value


@pytest.mark.long
def test_obsolete_segments_are_deleted(tmp_path: Path) -> None:
    settings = START | settings_of(f"file://{tmp_path}/objects", "sprawl-dead")
    with NodeProcess(tmp_path / "data", tmp_path / "log", settings, "fast-janitor") as node:
        node.start()
        put(node, "short", ttl_s=2)
        for topic in ("a", "short", "b"):
            publish(node, topic, 10)
            to_cloud(node, topic)
        put(node, "a", retention={"count": 1})
        publish(node, "a", 2)

        def is_removed() -> bool:
            # A segment is removed from the manifest before its objects are deleted.
            kept = list((tmp_path / "objects").rglob("*.parquet"))
            return tiers(node)["cloud"]["segments"] == len(kept) == 1

        until(is_removed, "the segments of a and short are gone")
        assert offsets(node, "a") == [11]
        assert offsets(node, "b") == list(range(10))
        until(lambda: metric(node, "sprawl_unsynced_bytes") == 0, "the log is synced")
        node.kill()
        node.start()
        assert tiers(node)["cloud"]["segments"] == 1
        assert offsets(node, "b") == list(range(10))
        assert read(node, "short", "offset:3").status_code == 410
        assert sum(counts(node)) == 11
