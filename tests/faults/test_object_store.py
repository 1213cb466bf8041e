"""Rows M1, M2, M4 and M5: object store outages, wrong responses, rejections and corruption.

A real node uploads to MinIO through a fault-injecting proxy. Persistent faults must appear in the
tier's state. After recovery everything must be uploaded, and the history is checked against the
bucket alone.
"""

import json
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from sprawl.cloud.store.bucket_reader import Bucket, choose_cluster
from sprawl.cloud.store.layout import DATA_PREFIX, cluster_prefix
from sprawl.cloud.store.location import StoreLocation
from sprawl.cloud.store.objects import Deadline
from sprawl.cloud.store.worker import open_store
from sprawl.cloud.tools.verify import verify
from sprawl.system.clock import SystemClock
from tests.faults.faults import Kill9, StoreBroken
from tests.faults.harness import Harness, note_result, per_form
from tests.faults.workload import ANSWER_S, Workload
from tests.support.api.tiers import post
from tests.support.cloud import s3_proxy as broken
from tests.support.cloud import servers
from tests.support.cloud.s3_proxy import Fault, Rule, S3Proxy

pytestmark = [pytest.mark.fault, pytest.mark.needs("minio"), pytest.mark.timeout(3_600)]
_ACKS = per_form(50, 100, 2_000)
_ROUNDS = per_form(1, 1, 20)
# Keep the publish rate low to leave CPU for uploads.
_PACE_S = 0.01
_SEGMENTS = r".*/(data|_sprawl/(manifest|topics))/.*"


class CloudHarness(Harness):
    """A node that reaches its object store through ``proxy``."""

    proxy: S3Proxy
    place: StoreLocation

    def tier(self, name: str = "cloud") -> dict[str, Any]:
        """Return the node's status for one tier."""
        with urllib.request.urlopen(f"{self.node.url}/v1/tiers", timeout=ANSWER_S) as response:
            return {tier["tier"]: tier for tier in json.load(response)["tiers"]}[name]

    def ask_to_move(self) -> bool:
        """Request an upload of all current data. Return False if the store is unavailable."""
        response = post(self.node, "/store/tiers", {"topic": "faults-0", "tier": "cloud"})
        assert response.status_code in (200, 503), response.text
        return response.is_success

    def move(self, workload: Workload) -> None:
        """Wait until all acknowledged messages are uploaded and the tier is healthy."""
        count = workload.acked_count
        workload.wait_until(self.ask_to_move)
        workload.wait_until(lambda: self.tier()["messages"] >= count)
        workload.wait_until(lambda: self.tier()["state"] == "ok")

    def wait_degraded(self, workload: Workload, reason: str) -> None:
        """Wait until the tier is degraded and gives a reason."""

        def is_reported() -> bool:
            found = self.tier()
            return found["state"] == "degraded" and reason in found["last_error"]

        workload.wait_until(is_reported)

    def move_all(self, workload: Workload) -> None:
        """Stop the clients and wait until all data is only in the bucket."""
        workload.stop()
        workload.wait_until(self.ask_to_move)

        def is_alone_there() -> bool:
            return not self.tier("memory")["messages"] and not self.tier("disk")["messages"]

        workload.wait_until(is_alone_there)

    def flip(self) -> int:
        """Flip one bit in every segment and return the segment count."""
        store, clock = open_store(self.place), SystemClock()
        try:
            cluster = choose_cluster(store, clock, "", self.place.url)
            bucket = Bucket(store, cluster, clock)
            keys = [info.key for info in bucket.objects(DATA_PREFIX)]
            for key in keys:
                data = bytearray(bucket.read(key))
                data[self.draw.randrange(len(data))] ^= 1 << self.draw.randrange(8)
                store.put(cluster_prefix(cluster) + key, bytes(data), Deadline(clock, ANSWER_S))
        finally:
            store.close()
        return len(keys)

    def judge(self, workload: Workload) -> dict[str, object]:
        """Upload the rest, read it all back, check the history and return its stats."""
        self.move_all(workload)
        report = self.check_history(workload)
        assert report.is_good, report.lines()
        assert self._bucket_faults() == []
        acked = report.figures["acknowledged at disk"]
        return {"acknowledged": acked, "lost": 0, "faults": report.figures["faults"]}

    def _bucket_faults(self) -> list[tuple[str, str]]:
        store, clock, faults = open_store(self.place), SystemClock(), []
        try:
            cluster = choose_cluster(store, clock, "", self.place.url)
            verify(Bucket(store, cluster, clock), lambda key, why: faults.append((key, why)))
        finally:
            store.close()
        return faults


@pytest.fixture(scope="module")
def minio_place(tmp_path_factory: pytest.TempPathFactory) -> Iterator[StoreLocation]:
    with servers.minio(tmp_path_factory.mktemp("minio")) as place:
        yield place


@contextmanager
def cloud_harness(
    folder: Path,
    place: StoreLocation,
    seed: int,
    program: str = "short-cloud-timeouts",
    **options: Any,
) -> Iterator[CloudHarness]:
    """A node on a bucket of its own."""
    host, port = place.host.split(":")
    bucket = servers.new_bucket()
    with S3Proxy(host, int(port)) as proxy:
        settings = {
            "SPRAWL_STORAGE_CLOUD_ENABLED": "true",
            "SPRAWL_STORAGE_MEMORY_MAX_SIZE": str(16 << 20),
            "MINIO_ENDPOINT": proxy.endpoint,
            "MINIO_ACCESS_KEY": place.access_key,
            "MINIO_SECRET_KEY": place.secret_key,
            "SPRAWL_STORAGE_CLOUD_BUCKET": bucket,
            **options.pop("settings", {}),
        }
        with CloudHarness(
            folder, folder / "data", seed, program=program, settings=settings, **options
        ) as harness:
            harness.proxy, harness.place = proxy, replace(place, bucket=bucket)
            yield harness


@pytest.fixture
def harness(tmp_path: Path, seed: int, minio_place: StoreLocation) -> Iterator[CloudHarness]:
    with cloud_harness(tmp_path, minio_place, seed) as harness:
        yield harness


def wait_all_seen(cold: Workload, count: int) -> None:
    """Wait until readers starting from the beginning have seen the given number of messages."""
    cold.wait_until(lambda: cold.seen_count >= count)


def always(fault: Fault) -> Rule:
    """Return a rule that applies to every request until it is removed."""
    return Rule(fault, count=None)


@pytest.mark.M1
def test_outages_before_during_and_after_uploads_lose_nothing(
    harness: CloudHarness,
) -> None:
    away = StoreBroken(harness.history, "away", always(broken.reset_at(0)))
    away.start(harness.proxy)
    workload = harness.begin(pace_s=_PACE_S)
    workload.wait_for(_ACKS)
    assert not harness.ask_to_move()
    harness.wait_degraded(workload, "cannot be reached")
    assert harness.tier()["messages"] == 0
    away.stop()
    harness.move(workload)
    for _ in range(_ROUNDS):
        workload.wait_for(_ACKS)
        # Fail in the middle of an upload, after any one of its objects.
        seen = len(harness.proxy.requests) + harness.draw.randint(1, 12)
        workload.wait_until(harness.ask_to_move)
        workload.wait_until(lambda: len(harness.proxy.requests) >= seen)  # noqa: B023
        away.start(harness.proxy)
        workload.wait_for(_ACKS)
        assert not harness.ask_to_move()
        harness.wait_degraded(workload, "")
        # Data that is not uploaded yet must be recovered locally.
        with Kill9(harness.history).active(harness.node):
            harness.node.start()
        workload.wait_for(_ACKS)
        away.stop()
        harness.move(workload)
    # Read from the beginning, which is only in the bucket.
    with harness.clients(producers=0) as cold:
        with away.active(harness.proxy):
            workload.wait_for(_ACKS)
        wait_all_seen(cold, workload.acked_count)
    note_result("M1", "object store away around moves", harness.seed, harness.judge(workload))


@pytest.mark.M1
def test_a_long_outage_does_not_fill_the_disk(
    tmp_path: Path, seed: int, minio_place: StoreLocation
) -> None:
    settings = {"SPRAWL_STORAGE_DISK_MAX_SIZE": str(8 << 20)}
    with cloud_harness(tmp_path, minio_place, seed, settings=settings) as harness:
        away = StoreBroken(harness.history, "away", always(broken.reset_at(0)))
        with away.active(harness.proxy):
            workload = harness.begin(body_bytes=32_768, pace_s=_PACE_S)
            workload.wait_until(lambda: harness.tier("disk")["state"] == "refusing")
            rejected = workload.statuses.get(507, 0)
            workload.wait_until(lambda: workload.statuses.get(507, 0) >= rejected + 200)
        workload.wait_for(50)
        harness.judge(workload)


LIES: dict[str, tuple[str, Fault]] = {
    "500": ("PUT|GET", broken.status(500, "InternalError")),
    "503": ("PUT|GET", broken.status(503, "SlowDown")),
    "stall": ("PUT|GET", broken.stall()),
    "hang after the head": ("GET", broken.hang_after_head),
    "half body": ("GET", broken.half_body),
    "reset before": ("PUT|GET", broken.reset_at(0)),
    "reset within the answer": ("PUT|GET", broken.reset_at(40)),
    "answer lost": ("PUT", broken.answer_lost()),
    "wrong ETag": ("PUT", broken.wrong_etag),
    "200 and not done": ("PUT", broken.swallowed),
    "200 with its ETag and not done": ("PUT", broken.forgotten),
    "404 after 200": ("GET", broken.status(404, "NoSuchKey")),
    "flipped byte": ("GET", broken.flipped_byte),
}

SILENT = ("stall", "hang after the head")


@pytest.mark.M2
def test_data_stays_on_disk_until_its_upload_is_verified(
    harness: CloudHarness,
) -> None:
    # Do not read uploaded data: an injected 404 would be reported as a lost segment.
    workload = harness.begin(readers=0, pace_s=_PACE_S)
    names = list(LIES) * _ROUNDS
    # Give the janitor stale listings of the days that it checks.
    listing = r".*list-type=2.*prefix=sprawl[^&]*day(=|%3D).*"
    stale = Rule(broken.StaleAnswers(), "GET", listing, count=None)
    with StoreBroken(harness.history, "stale list", stale).active(harness.proxy):
        for name in harness.draw.sample(names, len(names)):
            method, fault = LIES[name]
            # Each stalled request takes seconds to time out.
            count = 1 if name in SILENT else harness.draw.randint(1, 4)
            rule = Rule(fault, method, _SEGMENTS, count, skip=harness.draw.randint(0, 2))
            with StoreBroken(harness.history, name, rule).active(harness.proxy):
                workload.wait_for(_ACKS)
                harness.move(workload)
                assert rule.hits, f"{name}: no request met it"
    assert stale.hits
    figures = harness.judge(workload)
    note_result("M2", "object store that fails and lies during moves", harness.seed, figures)


@pytest.mark.M2
def test_skipping_upload_verification_is_detected(
    tmp_path: Path, seed: int, minio_place: StoreLocation
) -> None:
    with cloud_harness(tmp_path, minio_place, seed, "planted", planted="move-unchecked") as harness:
        workload = harness.begin(readers=0, pace_s=_PACE_S)
        rule = Rule(broken.forgotten, "PUT", r".*\.parquet")
        with StoreBroken(harness.history, "a segment forgotten", rule).active(harness.proxy):
            workload.wait_for(_ACKS)
            harness.move(workload)
        with pytest.raises(AssertionError, match="lost-"):
            harness.judge(workload)


@pytest.mark.M2
def test_cloud_reads_from_a_failing_store_lose_nothing(harness: CloudHarness) -> None:
    # Previously read data is cached and needs no request.
    workload = harness.begin(readers=0, pace_s=_PACE_S)
    for name in ("500", "503", "stall", "hang after the head", "half body", "reset before"):
        workload.wait_for(_ACKS)
        harness.move(workload)
        _, fault = LIES[name]
        rule = Rule(fault, "GET", r".*\.parquet.*", count=1 if name in SILENT else 3)

        def is_met() -> bool:
            with harness.clients(producers=0) as cold:
                wait_all_seen(cold, workload.acked_count)
            return rule.hits > 0  # noqa: B023

        with StoreBroken(harness.history, name, rule).active(harness.proxy):
            # Uploaded data is still read from disk until it is deleted there.
            workload.wait_until(is_met)
    harness.judge(workload)


REFUSALS: dict[str, tuple[Fault, str]] = {
    "keys rotated": (broken.status(403, "InvalidAccessKeyId"), "does not accept the keys"),
    "clock": (
        broken.status(403, "RequestTimeTooSkewed", "Date: Thu, 01 Jan 2099 00:00:00 GMT\r\n"),
        "the local clock is",
    ),
    "bucket deleted": (broken.status(404, "NoSuchBucket"), "does not belong to this log"),
}


@pytest.mark.M4
def test_store_rejections_degrade_the_tier_and_lose_nothing(harness: CloudHarness) -> None:
    workload = harness.begin(pace_s=_PACE_S)
    for name in list(REFUSALS) * _ROUNDS:
        fault, reason = REFUSALS[name]
        workload.wait_for(_ACKS)
        with StoreBroken(harness.history, name, always(fault)).active(harness.proxy):
            workload.wait_for(_ACKS)
            assert not harness.ask_to_move()
            harness.wait_degraded(workload, reason)
        harness.move(workload)
    note_result("M4", "object store that refuses", harness.seed, harness.judge(workload))


@pytest.mark.M5
def test_a_bit_flip_in_an_object_never_returns_a_wrong_message(harness: CloudHarness) -> None:
    # Do not read beforehand, or an intact copy would be cached.
    workload = harness.begin(readers=0, pace_s=_PACE_S)
    for _ in range(1 + _ROUNDS):
        workload.wait_for(_ACKS)
        harness.move(workload)
    harness.move_all(workload)
    flipped = harness.flip()
    report = harness.check_history(workload, allows_corruption=True)
    assert report.is_good, report.lines()
    corrupt_count = harness.tier()["damaged_count"]
    assert corrupt_count, "corruption must be reported to readers and the operator"
    figures = {"objects": flipped, "ranges_named": corrupt_count, "wrong": 0}
    note_result("M5", "a flipped bit in every object", harness.seed, figures)
