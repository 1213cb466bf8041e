"""Disk tier statistics, retention, cleaning and the size limit.

Each test runs its own node with small age and size thresholds.
"""

import os
import subprocess
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest

from sprawl.log.store.filesystem import file_system_warning
from sprawl.log.store.log_store import FORMAT, LogStore
from sprawl.log.store.state_store import encode_counter
from sprawl.system.clock import SystemClock
from tests.support.api.tiers import (
    Start,
    ask,
    content,
    flip_in_indexes,
    flip_in_log,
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
from tests.support.nodes.process import NodeProcess, StartFailed
from tests.support.polling import until
from tests.support.ports import free_port


def test_message_counts_in_one_tier_and_stats_survive_restart(start: Start) -> None:
    node = start()
    publish(node, "a", 5)
    before = ask(node, "/store")
    assert (before["memory"]["messages"], before["disk"]["messages"]) == (5, 0)
    assert before["disk"]["enabled"] and before["disk"]["stored_messages"] == 5
    assert ask(node, "/topics")["topics"][0]["storage_tier"] == "memory"
    to_disk(node, "a")
    publish(node, "a", 3)
    publish(node, "b", 2)
    reported = ask(node, "/store")
    assert (reported["memory"]["messages"], reported["disk"]["messages"]) == (5, 5)
    assert (reported["memory"]["stored_messages"], reported["disk"]["stored_messages"]) == (5, 10)
    assert (reported["memory"]["topics"], reported["disk"]["topics"]) == (["a", "b"], ["a"])
    assert reported["disk"]["oldest_message"] == before["memory"]["oldest_message"]
    assert reported["disk"]["newest_message"] <= reported["memory"]["oldest_message"]
    assert reported["disk"]["used_bytes"] == before["memory"]["used_bytes"]
    held = partition(node, "a")["tiers"]
    assert (held["memory"]["messages"], held["disk"]["messages"]) == (3, 5)
    assert node.stop() == 0
    for _ in range(2):
        node.start()
        again = ask(node, "/store")
        assert (again["memory"]["messages"], again["disk"]["messages"]) == (0, 10)
        assert again["disk"]["oldest_message"] == before["memory"]["oldest_message"]
        assert again["disk"]["newest_message"] == reported["memory"]["newest_message"]
        assert again["disk"]["stored_bytes"] > 0 and again["disk"]["topics"] == ["a", "b"]
        topic = ask(node, "/topics/a")
        assert (topic["message_count"], topic["storage_tier"]) == (8, "disk")
        assert topic["oldest_message"] == before["memory"]["oldest_message"]
        node.kill()


def test_newer_log_format_is_rejected_without_changes(start: Start, tmp_path: Path) -> None:
    node = start()
    publish(node, "a", 5)
    assert node.stop() == 0
    with LogStore(node.directory, disk_bytes_max=0, is_new=False, clock=SystemClock()) as store:
        store.state.put({b"format": encode_counter(FORMAT + 1)})
    before = content(node.directory)
    with pytest.raises(StartFailed) as failed:
        node.start()
    assert (failed.value.status, failed.value.text) == (
        1,
        f"cannot use {tmp_path}/data/log: log format {FORMAT + 1}; this version reads 1 to {FORMAT}\n",
    )
    assert content(node.directory) == before


def test_startup_warns_about_non_durable_file_system(tmp_path: Path) -> None:
    # Use tmpfs on Linux, and whatever is available elsewhere.
    shared = Path("/dev/shm")  # the test uses its own subdirectory
    with tempfile.TemporaryDirectory(dir=shared if shared.exists() else None) as folder:
        directory = Path(folder) / "data"
        with NodeProcess(directory, tmp_path / "log") as node:
            node.start()
            assert node.stop() == 0
        assert file_system_warning(directory) in (tmp_path / "log").read_text()


def test_a_message_is_found_by_its_id_in_both_tiers(start: Start) -> None:
    node = start()
    body = {"topic": "a", "payload": "first", "id": "mine"}
    first = post(node, "/publish", body).json()
    to_disk(node, "a")
    second = post(node, "/publish", {"topic": "a", "payload": "second"}).json()
    for asked, payload, tier in (
        (first["message_id"], "first", "disk"),
        ("mine", "first", "disk"),
        (second["id"], "second", "memory"),
    ):
        found = ask(node, f"/messages/{asked}")
        assert (found["payload"], found["storage_tier"]) == (payload, tier)
    assert ask(node, f"/v1/messages/{first['message_id']}")["payload"] == "first"
    missing = httpx.get(f"{node.url}/messages/{first['message_id'][:-1]}7", timeout=60)
    assert missing.status_code == 404


def test_moves_to_disabled_tiers_are_rejected(start: Start) -> None:
    node = start()
    publish(node, "a", 1)
    response = post(node, "/store/tiers", {"topic": "a", "tier": "cloud"})
    assert (response.status_code, response.json()["code"]) == (501, "not_available")
    assert response.json()["error"].startswith("Failed to set storage tier: ")
    response = post(node, "/store/tiers", {"topic": "a", "tier": "tape"})
    assert (response.status_code, response.json()["code"]) == (400, "invalid_member")
    response = post(node, "/store/tiers", {"topic": "nobody", "tier": "disk"})
    assert (response.status_code, response.json()["code"]) == (404, "topic_not_found")


def test_disabled_disk_tier_is_reported_and_rejects_dependent_requests(start: Start) -> None:
    node = start(SPRAWL_STORAGE_DISK_ENABLED="false")
    publish(node, "a", 2)
    reported = ask(node, "/store")
    off = {name: value for name, value in reported["disk"].items() if name != "path"}
    assert set(map(str, off.values())) == {"False", "0", "[]", "None"}
    assert reported["memory"]["messages"] == 2 == ask(node, "/topics/a")["message_count"]
    text = httpx.get(f"{node.url}/store", timeout=60).text
    assert '"enabled":true' not in text[text.index('"disk"') :]
    assert list(tiers(node)) == ["memory"] == ask(node, "/store/tiers")["tiers"]
    moved = post(node, "/store/tiers", {"topic": "a", "tier": "disk"})
    assert (moved.status_code, moved.json()["code"]) == (501, "not_available")
    rejected = post(node, "/store/compact", {})
    assert rejected.status_code == 501
    assert list(rejected.json())[:2] == ["success", "error"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("retention", "left"),
    [({"count": 7}, list(range(13, 20))), ({"bytes": 1}, list(range(15, 20)))],
)
def test_disk_retention_survives_crash(
    start: Start, retention: dict[str, int], left: list[int]
) -> None:
    node = start()
    for _ in range(4):
        publish(node, "a", 5)
        to_disk(node, "a")
    put(node, "a", retention=retention)
    until(lambda: offsets(node, "a") == left, "the oldest messages are removed")
    held = partition(node, "a")
    assert (held["low_offset"], held["high_offset"]) == (left[0], 20)
    assert held["tiers"]["disk"]["messages"] == len(left) == ask(node, "/store")["disk"]["messages"]
    gone = read(node, "a", "offset:2")
    assert gone.status_code == 410
    assert gone.json()["code"] == "offset_expired" and gone.json()["cursor"]
    # Relaxing retention does not bring back removed messages.
    put(node, "a", retention={"count": 0, "bytes": 0})
    until(lambda: metric(node, "sprawl_unsynced_bytes") == 0, "the log start offset is synced")
    assert node.stop() == 0
    node.start()
    assert offsets(node, "a") == left and read(node, "a", "offset:2").status_code == 410
    node.kill()
    node.start()
    assert offsets(node, "a") == left
    assert partition(node, "a")["low_offset"] == left[0]
    publish(node, "a", 1)
    assert offsets(node, "a") == [*left, 20]


def test_age_retention_deletes_all_windows(start: Start) -> None:
    node = start()
    put(node, "a", retention={"age_s": 1})
    publish(node, "a", 50)
    to_disk(node, "a")
    publish(node, "keeps", 1)
    to_disk(node, "keeps")

    # No 410 is returned, even if retention removes messages during a disk read.
    until(lambda: offsets(node, "a") == [], "nothing is left")
    until(lambda: metric(node, "sprawl_disk_windows_dropped_total") >= 1, "the window is deleted")
    assert ask(node, "/store")["disk"]["messages"] == 1
    publish(node, "a", 1)
    for _ in range(2):
        node.kill()
        node.start()
        # End offsets and configurations survive the deletion of their window.
        held = partition(node, "a")
        assert held["high_offset"] == 51
        assert ask(node, "/v1/topics/a")["config"]["retention"]["age_s"] == 1
        assert offsets(node, "keeps") == [0]
    publish(node, "a", 1)
    assert partition(node, "a")["high_offset"] == 52


@pytest.mark.long
def test_a_disk_tier_without_windows_has_no_bytes(start: Start) -> None:
    node = start()
    publish(node, "a", 50)
    to_disk(node, "a")
    assert tiers(node)["disk"]["bytes"] > 0
    put(node, "a", retention={"age_s": 1})
    for _ in range(2):
        until(lambda: tiers(node)["disk"]["windows"] == 0, "all windows are deleted")
        held = tiers(node)["disk"]
        assert (held["messages"], held["bytes"], held["windows"]) == (0, 0, 0)
        assert ask(node, "/store")["disk"]["used_bytes"] == 0
        node.kill()
        node.start()


@pytest.mark.long
def test_windows_of_expired_messages_are_deleted(start: Start) -> None:
    node = start()
    put(node, "a", ttl_s=5)
    publish(node, "a", 20)
    to_disk(node, "a")
    assert ask(node, "/store")["disk"]["messages"] == 20
    until(lambda: ask(node, "/store")["disk"]["messages"] == 0, "the messages expire")
    until(lambda: metric(node, "sprawl_disk_windows_dropped_total") >= 1, "the window is deleted")
    node.kill()
    node.start()
    assert offsets(node, "a") == []
    publish(node, "a", 1)
    assert partition(node, "a")["high_offset"] == 21
    # The offsets were removed with their window.
    assert read(node, "a", "offset:3").status_code == 410


def test_oldest_disk_timestamp_belongs_to_readable_message(start: Start) -> None:
    node = start()
    since = publish_separately(node, "a", [1, 1, 3600])
    to_disk(node, "a")
    until(
        lambda: partition(node, "a")["tiers"]["disk"]["oldest"] == since[2],
        "the first two messages expire",
    )


def test_idle_topic_does_not_pin_data_removed_by_retention(start: Start) -> None:
    node = start()
    for number in range(2):
        publish(node, "quiet", 1)
        for _ in range(40):
            publish(node, "busy", 10, size=2_000)
        to_disk(node, "busy")
        assert partition(node, "quiet")["tiers"]["disk"]["messages"] == number + 1
    # Disk statistics lag by up to a second.
    until(lambda: tiers(node)["disk"]["stored_bytes"] > 1_000_000, "disk statistics are updated")
    before = ask(node, "/store")["disk"]
    put(node, "busy", retention={"count": 10})
    assert post(node, "/store/compact", {}).status_code == 200
    after = ask(node, "/store")["disk"]
    assert metric(node, "sprawl_disk_windows_cleaned_total") >= 2
    assert metric(node, "sprawl_disk_windows_dropped_total") == 0
    for _ in range(2):
        for figure in ("used_bytes", "stored_bytes"):
            assert after[figure] < before[figure] / 5, (figure, before, after)
        assert after["messages"] == 12
        assert offsets(node, "quiet") == [0, 1]
        assert offsets(node, "busy") == list(range(790, 800))
        assert tiers(node)["disk"]["damaged_count"] == 0
        node.kill()
        node.start()
        after = ask(node, "/store")["disk"]
    publish(node, "busy", 1)
    assert partition(node, "busy")["high_offset"] == 801


def test_idle_topic_does_not_pin_expired_data(start: Start) -> None:
    node = start()
    put(node, "busy", ttl_s=1)
    publish(node, "quiet", 1)
    for _ in range(40):
        publish(node, "busy", 10, size=2_000)
    to_disk(node, "busy")

    def is_clean() -> bool:
        reported = ask(node, "/store")["disk"]
        return reported["messages"] == 1 and reported["used_bytes"] < 100_000

    for _ in range(2):
        until(is_clean, "the space of expired messages is reclaimed")
        assert offsets(node, "quiet") == [0]
        assert offsets(node, "busy") == []
        node.kill()
        node.start()
    publish(node, "busy", 1)
    assert partition(node, "busy")["high_offset"] == 401


def publish_with_ttls(*ttls: int) -> list[dict[str, object]]:
    """Publish messages with the given TTLs in seconds. Zero means no expiry."""
    return [{"payload": "x", "ttl_s": ttl_s} for ttl_s in ttls]


def counts(node: NodeProcess, topic: str) -> set[int]:
    """Return the message count from every route that reports it, for a node with one topic."""
    (listed,) = ask(node, "/topics")["topics"]
    reported = ask(node, "/store")
    return {
        listed["message_count"],
        ask(node, f"/topics/{topic}")["message_count"],
        reported["memory"]["messages"] + reported["disk"]["messages"],
        ask(node, f"/v1/topics/{topic}")["messages"],
    }


@pytest.mark.long
@pytest.mark.parametrize("is_orderly", [True, False])
def test_expired_messages_are_not_counted_after_restart(start: Start, is_orderly: bool) -> None:
    node = start()
    live: list[int] = []
    # Some messages on disk expire while the node is down, some while it runs, and some never.
    for first in (0, 6):
        publish_lines(node, "a", publish_with_ttls(1, 0, 3600, 1, 0, 4))
        over_s = time.time() + 2
        to_disk(node, "a")
        if is_orderly:
            assert node.stop() == 0
        else:
            node.kill()
        until(lambda: time.time() > over_s, "the first messages expire")  # noqa: B023
        node.start()
        live += [first + 1, first + 2, first + 4]
        wanted = {len(live)}
        until(lambda: counts(node, "a") == wanted, "counts exclude expired messages")  # noqa: B023
        assert offsets(node, "a") == live
    assert partition(node, "a")["low_offset"] == 0


def test_topic_ttl_at_publish_time_survives_crash(start: Start) -> None:
    node = start()
    # Publish with no TTL, a 2 s TTL, and no TTL again.
    for ttl_s in (0, 2, 0):
        put(node, "a", ttl_s=ttl_s)
        publish(node, "a", 1)
    node.kill()
    node.start()
    until(lambda: offsets(node, "a") == [0, 2], "the middle message expires")
    until(lambda: counts(node, "a") == {2}, "counts exclude expired messages")
    # A later crash does not bring the message back either.
    node.kill()
    node.start()
    assert offsets(node, "a") == [0, 2]


@pytest.mark.long
@pytest.mark.parametrize("tier", ["memory", "disk"])
def test_expired_messages_do_not_count_toward_retention(start: Start, tier: str) -> None:
    node = start()
    put(node, "a", retention={"count": 7})
    publish_lines(node, "a", publish_with_ttls(0, 0, 0, 0, 1, 1, 1))
    if tier == "disk":
        to_disk(node, "a")
    until(lambda: counts(node, "a") == {4}, "three messages expire")
    if tier == "disk":
        node.kill()
        node.start()
    publish(node, "a", 3)
    # All pending maintenance is complete when this returns.
    assert post(node, "/store/compact", {}).status_code == 200
    assert offsets(node, "a") == [0, 1, 2, 3, 7, 8, 9]
    publish(node, "a", 2)
    until(lambda: offsets(node, "a") == [2, 3, 7, 8, 9, 10, 11], "the oldest messages are removed")
    assert counts(node, "a") == {7}


def test_read_from_earliest_starts_at_first_retained_message(start: Start) -> None:
    node = start()
    put(node, "a", retention={"count": 1})
    publish(node, "a", 1)
    reads = metric(node, "sprawl_fetch_requests_total")
    with ThreadPoolExecutor(1) as threads:
        url = f"{node.url}/v1/topics/a/messages?from=earliest&key=k&wait=30"
        response = threads.submit(httpx.get, url, timeout=60)
        until(lambda: metric(node, "sprawl_fetch_requests_total") > reads, "the read is waiting")
        plain: dict[str, object] = {"payload": "x"}
        publish_lines(node, "a", [*[plain] * 9, {"payload": "x", "key": "k"}])
        assert response.result().status_code == 200, response.result().text
    assert [message["offset"] for message in response.result().json()["messages"]] == [10]


def test_small_read_skips_long_run_of_expired_messages(start: Start) -> None:
    node = start()
    publish_lines(node, "a", publish_with_ttls(0, *[1] * 2_500, 0))
    to_disk(node, "a")

    def found() -> list[int]:
        url = f"{node.url}/v1/topics/a/messages?from=offset:1&limit=1"
        return [message["offset"] for message in httpx.get(url).json()["messages"]]

    until(lambda: found() != [1], "the messages expire")
    assert found() == [2_501]


def test_deleting_topic_frees_its_windows(start: Start) -> None:
    node = start()
    put(node, "a", retention={"age_s": 1})
    publish(node, "a", 5)
    to_disk(node, "a")
    assert httpx.delete(f"{node.url}/v1/topics/a", timeout=60).status_code == 204
    publish(node, "b", 1)
    assert ask(node, "/store")["disk"]["messages"] == 0
    node.kill()
    node.start()
    assert [t["name"] for t in ask(node, "/topics")["topics"]] == ["b"]
    assert ask(node, "/store")["disk"]["messages"] == 1


def test_compaction_runs_pending_work_and_reports_it(start: Start) -> None:
    node = start()
    publish(node, "a", 10)
    to_disk(node, "a")
    put(node, "a", retention={"count": 3})
    response = post(node, "/store/compact", {})
    assert response.status_code == 200
    reported = response.json()
    reported.pop("estimated_completion")
    assert reported == {
        "success": True,
        "message": "Storage compaction completed successfully",
        "status": "compaction_completed",
        "tiers": ["disk"],
    }
    assert offsets(node, "a") == [7, 8, 9]


BOUND = str(8 * 1024 * 1024)


def fill(node: NodeProcess, topic: str, count: int) -> int | None:
    """Publish 256 KiB messages until one is rejected. Return its status, or None if none was."""
    for _ in range(count):
        response = post(node, "/publish", {"topic": topic, "payload": "x" * 262_144})
        if response.status_code != 200:
            return response.status_code
    return None


def test_full_disk_tier_rejects_publishes_until_space_is_freed(start: Start) -> None:
    node = start(SPRAWL_STORAGE_DISK_MAX_SIZE=BOUND)
    put(node, "a", retention={"count": 0})
    until(lambda: fill(node, "a", 4) == 507, "publishes are rejected")
    assert tiers(node)["disk"]["state"] == "refusing"
    until(
        lambda: "publishes are rejected with 507" in node.log.read_text(), "the rejection is logged"
    )
    assert read(node, "a").status_code == 200
    assert metric(node, "sprawl_disk_refuses") == 1
    put(node, "a", retention={"count": 1})
    to_disk(node, "a")
    until(lambda: fill(node, "a", 1) is None, "a publish is accepted")
    assert tiers(node)["disk"]["state"] == "ok"
    assert "the disk tier has space again" in node.log.read_text()


def test_fast_publisher_cannot_exceed_size_limit(start: Start) -> None:
    node = start(SPRAWL_STORAGE_DISK_MAX_SIZE=BOUND)
    states = []
    while fill(node, "a", 1) is None:
        reported = tiers(node)["disk"]
        states.append(reported["state"])
    assert list(dict.fromkeys(states)) == ["ok", "warning", "refusing"]
    assert states.count("refusing") == 1, "no batch may follow the one that reached 95%"

    def stored() -> float:
        return float(tiers(node)["disk"]["stored_bytes"]) / int(BOUND)

    # Disk statistics lag by up to a second.
    until(lambda: stored() >= 0.95, "disk statistics are updated")
    assert stored() < 1


@pytest.mark.long
def test_fast_publisher_cannot_exceed_size_limit_when_dropping_oldest(
    start: Start,
) -> None:
    node = start(SPRAWL_STORAGE_DISK_MAX_SIZE=BOUND)
    put(node, "a", discard="old")
    used = []
    for _ in range(100):
        # A 507 means that all droppable messages are still in memory.
        assert fill(node, "a", 1) in (None, 503, 507)
        used.append(tiers(node)["disk"]["stored_bytes"])
    assert max(used) <= int(BOUND)
    assert metric(node, "sprawl_disk_windows_dropped_total") > 0


def test_topic_can_drop_oldest_at_size_limit(start: Start) -> None:
    node = start(SPRAWL_STORAGE_DISK_MAX_SIZE=BOUND)
    put(node, "a", discard="old")

    def dropped() -> bool:
        # A 503 means that disk writes are lagging, so nothing can be evicted yet.
        assert fill(node, "a", 8) in (None, 503, 507)
        return metric(node, "sprawl_disk_windows_dropped_total") > 0

    until(dropped, "the oldest are dropped")
    assert metric(node, "sprawl_evicted_messages_total") > 0
    start_offset = partition(node, "a")["low_offset"]
    assert start_offset > 0 and read(node, "a", "offset:0").status_code == 410
    assert offsets(node, "a")[0] == start_offset
    held = partition(node, "a")
    assert ask(node, "/topics/a")["message_count"] == held["high_offset"] - start_offset


SCRIPT = Path(__file__).resolve().parents[2] / "scripts" / "verify-tiering.sh"


def follow(url: str) -> subprocess.CompletedProcess[str]:
    """Run the tiering verification script against a node."""
    return subprocess.run(
        ["bash", str(SCRIPT)],
        check=False,
        env={**os.environ, "SPRAWL_URL": url},
        capture_output=True,
        text=True,
        timeout=280,
    )


@pytest.mark.long
def test_script_exits_2_without_target_tier(start: Start) -> None:
    ran = follow(start(SPRAWL_STORAGE_DISK_ENABLED="false").url)
    assert (ran.returncode, "no tier to move to" in ran.stderr) == (2, True), ran.stderr


def test_script_exits_1_if_node_is_unreachable() -> None:
    ran = follow(f"http://127.0.0.1:{free_port()}")
    assert (ran.returncode, "no healthy node" in ran.stderr) == (1, True), ran.stderr


@pytest.mark.long
@pytest.mark.parametrize("age_s", ["2", "3600"])
def test_the_script_sees_messages_move_to_disk(start: Start, age_s: str) -> None:
    ran = follow(start(SPRAWL_STORAGE_MEMORY_TO_DISK_AGE=age_s).url)
    assert ran.returncode == 0, ran.stderr
    assert "readable byte for byte in the disk tier" in ran.stdout
    assert ("asking for the move" in ran.stdout) == (age_s == "3600")


def test_read_rebuilds_corrupt_index_and_continues(start: Start) -> None:
    node = start()
    publish(node, "a", 200)
    to_disk(node, "a")
    flip_in_indexes(node, section=1)
    response = read(node, "a")
    assert [message["offset"] for message in response.json()["messages"]] == list(range(200))
    assert not response.json().get("gaps"), "a corrupt index must not lose messages"
    assert metric(node, "sprawl_disk_indexes_rebuilt_total") >= 1
    assert node.stop() == 0
    node.start()
    assert offsets(node, "a") == list(range(200))


def test_corruption_found_by_read_is_listed_immediately_and_once(start: Start) -> None:
    node = start()
    for number in range(5):
        post(node, "/publish", {"topic": "a", "payload": f"message {number}"})
    to_disk(node, "a")
    assert tiers(node)["disk"]["damaged_count"] == 0
    flip_in_log(node, b"message 3")
    for _ in range(2):
        assert [gap["reason"] for gap in read(node, "a").json()["gaps"]] == ["damaged"]
        reported = tiers(node)["disk"]
        assert [(d["partition"], d["from"], d["to"]) for d in reported["damaged"]] == [(0, 3, 4)]
        assert (reported["damaged_count"], reported["state"]) == (1, "damaged")


@pytest.mark.parametrize("lost", [0, 2, 4])
def test_corruption_found_at_startup_is_listed_with_offsets(start: Start, lost: int) -> None:
    node = start()
    for number in range(5):
        post(node, "/publish", {"topic": "a", "payload": f"message {number}"})
    topic_id = ask(node, "/v1/topics/a")["topic_id"]
    assert node.stop() == 0
    flip_in_log(node, b"message %d" % lost)
    node.start()
    reported = tiers(node)["disk"]
    assert reported["damaged_count"] == 1
    (found,) = reported["damaged"]
    assert (found["topic_id"], found["from"], found["to"]) == (topic_id, lost, lost + 1)


def test_tier_stats_agree_across_routes(start: Start) -> None:
    node = start(SPRAWL_STORAGE_DISK_MAX_SIZE="1GiB")
    put(node, "a")
    held, reported, of_node = ask(node, "/store"), tiers(node), ask(node, "/v1/node")["storage"]
    for tier in ("memory", "disk"):
        capacities = {each[tier]["capacity_bytes"] for each in (held, reported, of_node)}
        assert len(capacities) == 1, tier
        assert (held[tier]["messages"], held[tier]["used_bytes"]) == (0, 0)


def test_undelete_after_restart_restores_newest_topic_of_that_name(start: Start) -> None:
    node = start()
    names = [f"again-{number}" for number in range(10)]
    for name in names:
        for payload in ("old", "new"):
            publish_lines(node, name, [{"payload": payload}])
            assert httpx.delete(f"{node.url}/v1/topics/{name}", timeout=60).status_code == 204
    assert node.stop() == 0
    node.start()
    for name in names:
        assert httpx.post(f"{node.url}/v1/topics/{name}:undelete", timeout=60).status_code == 200
        found = ask(node, f"/v1/topics/{name}/messages?from=earliest")["messages"]
        assert [message["payload"] for message in found] == ["new"], name
