"""Cloud tier under load: concurrent uploads, throttled publishers and prefetching readers."""

import random
import threading
from collections.abc import Iterator

import httpx
import pytest

from sprawl._native import encode_batch
from sprawl.cloud.store.location import StoreLocation
from sprawl.limits import KIB, MIB
from tests.support.api.tiers import Start, ask, metric, offsets, post, publish, to_disk
from tests.support.cloud import servers
from tests.support.cloud.s3_proxy import Rule, S3Proxy, forgotten, held, status
from tests.support.cloud.tier import minio_place, settings_of, to_cloud
from tests.support.kafka.wire import Wire
from tests.support.nodes.sprawlctl import ctl_tier
from tests.support.polling import until
from tests.support.ports import free_port

__all__ = ["minio_place"]  # a fixture
pytestmark = pytest.mark.needs("minio")

SEGMENT = r".*\.parquet"


@pytest.fixture
def proxy(minio_place: StoreLocation) -> Iterator[S3Proxy]:
    host, port = minio_place.host.split(":")
    with S3Proxy(host, int(port)) as found:
        yield found


def bucket_at(url: str, place: StoreLocation) -> dict[str, str]:
    return settings_of(url, servers.new_bucket(), place.access_key, place.secret_key)


def requested(proxy: S3Proxy, method: str, part: str) -> list[str]:
    return [path for one, path in proxy.requests if one == method and part in path]


@pytest.mark.long
def test_windows_in_flight_stay_local_until_the_oldest_is_verified(
    start: Start, proxy: S3Proxy, minio_place: StoreLocation
) -> None:
    settings = bucket_at(proxy.endpoint, minio_place)
    node = start(**settings)
    for _ in range(6):
        publish(node, "a", 100)
        to_disk(node, "a")
    # The first window's segment hangs, and the store loses one of the others.
    proxy.add(Rule(held(threading.Event()), "PUT", SEGMENT))
    lost = proxy.add(Rule(forgotten, "PUT", SEGMENT))
    post(node, "/store/tiers", {"topic": "a", "tier": "cloud"})
    until(lambda: len(set(requested(proxy, "GET", "/manifest/"))) == 5, "the others are verified")
    assert lost.hits == 1
    assert len(requested(proxy, "PUT", ".parquet")) == 7
    # The requests of two windows can overtake each other, so the hanging one may be the second.
    moved = len(requested(proxy, "PUT", "/topics/"))
    assert moved <= 1
    assert ask(node, "/store")["disk"]["messages"] >= 600 - 100 * moved

    node.kill()
    proxy.clear()
    # This time, the third window fails after later ones have succeeded.
    proxy.add(Rule(status(403, "AccessDenied"), "PUT", ".*/manifest/.*", skip=2))
    node.start()
    assert offsets(node, "a") == list(range(600))
    to_cloud(node, "a")
    assert offsets(node, "a") == list(range(600))
    assert len(set(requested(proxy, "PUT", ".parquet"))) == 6
    verified = ctl_tier(settings, "verify")
    assert verified.returncode == 0, verified.stderr


@pytest.mark.long
@pytest.mark.parametrize("protocol", ["http", pytest.param("kafka", marks=pytest.mark.long)])
def test_publisher_is_slowed_to_the_upload_rate_and_not_rejected(
    start: Start, minio_place: StoreLocation, protocol: str
) -> None:
    kafka_port, count = free_port(), 320
    node = start(
        **bucket_at(minio_place.url, minio_place),
        SPRAWL_KAFKA_PORT=str(kafka_port),
        SPRAWL_STORAGE_DISK_MAX_SIZE=str(48 * MIB),
        SPRAWL_STORAGE_CLOUD_UPLOAD_RATE=str(8 * MIB),
    )
    publish(node, "a", 1)
    assert metric(node, "sprawl_cloud_publish_rate_limit_bytes") == 0
    payloads = (random.randbytes(256 * KIB) for _ in range(count))
    with httpx.Client(timeout=60) as client, Wire(kafka_port) as wire:
        for payload in payloads:
            if protocol == "http":
                response = client.post(f"{node.url}/v1/topics/a/messages", content=payload)
                assert response.status_code == 201, response.text
            else:
                assert wire.produce("a", encode_batch([(None, payload, None, 0)])).error_code == 0
    assert metric(node, "sprawl_cloud_throttled_milliseconds_total") > 0
    assert metric(node, "sprawl_messages_received_total") == count + 1
    until(lambda: not metric(node, "sprawl_cloud_publish_rate_limit_bytes"), "the limit is lifted")


def test_sequential_reader_finds_later_segments_in_the_cache(
    start: Start, proxy: S3Proxy, minio_place: StoreLocation
) -> None:
    node = start(**bucket_at(proxy.endpoint, minio_place))
    for _ in range(5):
        publish(node, "a", 100, size=1_000)
        to_disk(node, "a")
    to_cloud(node, "a")
    proxy.requests.clear()

    def read(offset: int) -> list[int]:
        page = ask(node, f"/v1/topics/a/messages?from=offset:{offset}&limit=50")
        return [message["offset"] for message in page["messages"]]

    assert read(0) == list(range(50))
    assert len(requested(proxy, "GET", ".parquet")) == 1, "a single read prefetches nothing"
    assert read(50) + read(100) == list(range(50, 150))
    until(lambda: len(requested(proxy, "GET", ".parquet")) == 5, "all segments are prefetched")
    assert [one for offset in range(150, 500, 50) for one in read(offset)] == list(range(150, 500))
    assert len(requested(proxy, "GET", ".parquet")) == 5
    assert metric(node, "sprawl_cloud_requests_total") == 5
