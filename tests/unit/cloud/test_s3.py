"""The S3 store against MinIO, with faults injected by a proxy."""

import logging
import random
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace

import pytest

from sprawl.cloud.store import s3_client
from sprawl.cloud.store.location import StoreLocation
from sprawl.cloud.store.s3 import S3Store
from sprawl.cloud.store.s3_client import BandwidthLimiter
from sprawl.errors import (
    ObjectDamaged,
    ObjectExists,
    ObjectNotFound,
    SprawlError,
    StorageFull,
    StoreRefused,
    StoreUnreachable,
)
from sprawl.system.clock import SystemClock
from tests.support.cloud.s3_proxy import (
    Fault,
    Rule,
    S3Proxy,
    StaleAnswers,
    answer_lost,
    condition_ignored,
    condition_not_implemented,
    flipped_byte,
    half_body,
    hang_after_head,
    no_etag_matches,
    only_bare_etags_match,
    page,
    reset_at,
    stall,
    status,
    swallowed,
    wrong_etag,
)
from tests.support.cloud.servers import new_bucket, through
from tests.unit.cloud.stores import soon

pytestmark = pytest.mark.needs("minio")
KEY = "a/object"
DATA = bytes(range(256)) * 400
IDLE_S = 0.3


@pytest.fixture
def proxy(minio_place: StoreLocation) -> Iterator[S3Proxy]:
    host, port = minio_place.host.rsplit(":", 1)
    with S3Proxy(host, int(port)) as found:
        yield found


def _store(place: StoreLocation, **options: object) -> S3Store:
    return S3Store(place, clock=SystemClock(), rng=random.Random(7), **options)  # type: ignore[arg-type]


@pytest.fixture
def store(
    minio_place: StoreLocation, proxy: S3Proxy, monkeypatch: pytest.MonkeyPatch
) -> Iterator[S3Store]:
    """A store behind the proxy, with one object and a short idle timeout."""
    monkeypatch.setattr(s3_client, "STORE_IDLE_TIMEOUT_S", IDLE_S)
    place = replace(through(minio_place, proxy.endpoint), bucket=new_bucket())
    found = _store(place)
    found.prepare(soon())
    found.put(KEY, DATA, soon())
    yield found
    found.close()


TRANSIENT = [
    pytest.param(status(500, "InternalError"), id="500"),
    pytest.param(status(503, "SlowDown"), id="503"),
    pytest.param(status(503), id="503 without a document"),
    pytest.param(status(429), id="429"),
    pytest.param(stall(), id="stall"),
    pytest.param(hang_after_head, id="hang after the head"),
    pytest.param(half_body, id="half body"),
    pytest.param(reset_at(0), id="reset before"),
    pytest.param(reset_at(40), id="reset within the head"),
    pytest.param(reset_at(5000), id="reset within the body"),
]


@pytest.mark.parametrize("fault", TRANSIENT)
def test_get_retries_transient_faults(store: S3Store, proxy: S3Proxy, fault: Fault) -> None:
    rule = proxy.add(Rule(fault, method="GET", count=2))
    assert store.get(KEY, soon()) == DATA
    assert rule.hits == 2


@pytest.mark.parametrize("fault", [*TRANSIENT[:5], pytest.param(answer_lost(), id="response lost")])
def test_put_retries_transient_faults(store: S3Store, proxy: S3Proxy, fault: Fault) -> None:
    rule = proxy.add(Rule(fault, method="PUT", count=2))
    store.put(KEY, b"new", soon())
    assert rule.hits == 2
    assert store.get(KEY, soon()) == b"new"


@pytest.mark.parametrize("fault", TRANSIENT)
@pytest.mark.parametrize("verb", ["get", "put", "head", "page"])
def test_persistent_fault_fails_at_the_deadline(
    store: S3Store, proxy: S3Proxy, fault: Fault, verb: str, request: pytest.FixtureRequest
) -> None:
    has_body = verb in ("get", "page")
    if not has_body and any(w in request.node.name for w in ("hang", "half", "within")):
        pytest.skip("the response has no body to truncate")
    if verb == "page" and "within the body" in request.node.name:
        pytest.skip("the response ends before the reset")
    proxy.add(Rule(fault, count=None))
    clock = SystemClock()
    began_ns = clock.monotonic_ns()
    calls = {
        "get": lambda: store.get(KEY, soon(1)),
        "put": lambda: store.put(KEY, b"new", soon(1)),
        "head": lambda: store.head(KEY, soon(1)),
        "page": lambda: store.page("", soon(1)),
    }
    with pytest.raises((StoreUnreachable, ObjectDamaged)) as caught:
        calls[verb]()
    assert caught.value.retryable
    took_s = (clock.monotonic_ns() - began_ns) / 1e9
    assert 0.9 < took_s < 1 + IDLE_S + 2


@pytest.mark.parametrize(
    "fault",
    [
        pytest.param(status(520), id="520"),
        pytest.param(status(522, "Unknown"), id="522 with a document"),
        pytest.param(status(499), id="499"),
        pytest.param(status(409), id="409"),
        pytest.param(status(409, "OperationAborted"), id="409 with a document"),
        pytest.param(page(502, "application/xml", b"<html><hr></html>"), id="malformed XML"),
        pytest.param(page(520, "text/html", b"\x1f\x8b\xff"), id="binary page"),
    ],
)
def test_every_request_of_a_first_start_retries_gateway_errors(
    minio_place: StoreLocation, proxy: S3Proxy, fault: Fault
) -> None:
    place = replace(through(minio_place, proxy.endpoint), bucket=new_bucket())
    rules = [proxy.add(Rule(fault, method=verb)) for verb in ("GET", "PUT", "HEAD", "DELETE")]
    rules += [proxy.add(Rule(fault, method=verb, path=f".*/{KEY}")) for verb in ("GET", "PUT")]
    with closing(_store(place, sleep=lambda _: None)) as store:
        store.prepare(soon())
        store.put(KEY, b"new", soon(), create_only=True)
        assert store.get(KEY, soon()) == b"new"
        store.delete(KEY, soon())
    assert [rule.hits for rule in rules] == [1] * 6


def test_listing_replaced_by_a_web_page_is_retried(store: S3Store, proxy: S3Proxy) -> None:
    proxy.add(Rule(page(200, "text/html", b"<p>Down for maintenance")))
    assert [info.key for info in store.page("", soon())] == [KEY]


def test_conditional_request_conflict_is_retried(store: S3Store, proxy: S3Proxy) -> None:
    conflict = status(409, "ConditionalRequestConflict")
    proxy.add(Rule(conflict, method="PUT", count=2))
    store.put("new", b"ours", soon(), create_only=True)
    assert store.get("new", soon()) == b"ours"

    # A competitor creates the key after this store has found it absent.
    proxy.add(Rule(status(404), method="HEAD"))
    rule = proxy.add(Rule(conflict, method="PUT"))
    with pytest.raises(ObjectExists):
        store.put(KEY, b"ours", soon(), create_only=True)
    assert rule.hits == 1 and store.get(KEY, soon()) == DATA


@pytest.mark.parametrize("fault", [None, condition_ignored, condition_not_implemented])
def test_support_for_conditional_puts_is_detected(
    store: S3Store, proxy: S3Proxy, fault: Fault | None
) -> None:
    if fault:
        proxy.add(Rule(fault, method="PUT", count=None))
    # The test object exists the second time.
    for _ in range(2):
        assert store.supports_conditional_put("test", soon()) is (fault is None)
    store.put("new", b"first", soon(), create_only=True)
    with pytest.raises(ObjectExists):
        store.put("new", b"second", soon(), create_only=True)


@pytest.mark.parametrize(
    ("fault", "puts_count"),
    [(condition_ignored, 1), (only_bare_etags_match, 2), (no_etag_matches, 3)],
)
def test_an_unchanged_object_is_replaced(
    store: S3Store, proxy: S3Proxy, fault: Fault, puts_count: int
) -> None:
    rule = proxy.add(Rule(fault, method="PUT", count=None))
    store.replace(KEY, DATA, b"ours", soon())
    assert (store.get(KEY, soon()), rule.hits) == (b"ours", puts_count)


@pytest.mark.parametrize(
    ("fault", "changed_at"),
    [
        (condition_ignored, 1),
        (only_bare_etags_match, 1),
        (only_bare_etags_match, 2),
        (no_etag_matches, 2),
    ],
)
def test_a_simultaneous_change_is_not_replaced(
    store: S3Store, proxy: S3Proxy, minio_place: StoreLocation, fault: Fault, changed_at: int
) -> None:
    async def after_a_change(exchange) -> None:
        if rule.hits == changed_at:
            with closing(_store(replace(minio_place, bucket=store._bucket))) as competitor:
                competitor.put(KEY, b"theirs", soon())
        await fault(exchange)

    rule = proxy.add(Rule(after_a_change, method="PUT", count=None))
    with pytest.raises(ObjectExists, match="has changed"):
        store.replace(KEY, DATA, b"ours", soon(20))
    assert store.get(KEY, soon()) == b"theirs"


def test_slow_body_fails_at_the_deadline(store: S3Store, proxy: S3Proxy) -> None:
    import asyncio

    from tests.support.cloud.s3_proxy import Exchange

    async def trickle(exchange: Exchange) -> None:
        head, body = await exchange.forward()
        exchange.writer.write(head)
        for at in range(len(body)):
            exchange.writer.write(body[at : at + 1])
            await exchange.writer.drain()
            await asyncio.sleep(IDLE_S / 3)

    proxy.add(Rule(trickle, method="GET", count=None))
    clock = SystemClock()
    began_ns = clock.monotonic_ns()
    with pytest.raises(StoreUnreachable, match="too long"):
        store.get(KEY, soon(1))
    assert clock.monotonic_ns() - began_ns < 3_000_000_000


def test_wrong_etag_is_accepted_after_a_matching_read_back(store: S3Store, proxy: S3Proxy) -> None:
    # On a busy machine, the short idle timeout can repeat the upload.
    rule = proxy.add(Rule(wrong_etag, method="PUT", count=None))
    store.put("b", DATA, soon())
    assert rule.hits
    assert ("GET", proxy.requests[-1][1]) == proxy.requests[-1]


def test_wrong_etag_with_wrong_bytes_fails(store: S3Store, proxy: S3Proxy) -> None:
    proxy.add(Rule(wrong_etag, method="PUT"))
    proxy.add(Rule(flipped_byte, method="GET"))
    with pytest.raises(ObjectDamaged, match="stored different bytes"):
        store.put("b", DATA, soon())


def test_acknowledged_but_unstored_put_fails(store: S3Store, proxy: S3Proxy) -> None:
    proxy.add(Rule(swallowed, method="PUT"))
    with pytest.raises(ObjectNotFound):
        store.put("b", DATA, soon())


def test_404_is_not_retried(store: S3Store, proxy: S3Proxy) -> None:
    rule = proxy.add(Rule(status(404, "NoSuchKey"), method="GET", count=None))
    with pytest.raises(ObjectNotFound):
        store.get(KEY, soon())
    assert rule.hits == 1


def test_create_with_a_lost_response_succeeds(store: S3Store, proxy: S3Proxy) -> None:
    proxy.add(Rule(answer_lost(), method="PUT"))
    assert store.put("new", DATA, soon(), create_only=True).size_bytes == len(DATA)
    proxy.add(Rule(status(500, "InternalError"), method="PUT"))
    with pytest.raises(ObjectExists):
        store.put("new", b"other", soon(), create_only=True)


def test_stale_listing_does_not_affect_reads(store: S3Store, proxy: S3Proxy) -> None:
    proxy.add(Rule(StaleAnswers(), method="GET", path=r".*list-type=2.*", count=None))
    before = store.page("", soon())
    store.put("later", b"x", soon())
    assert store.page("", soon()) == before
    assert store.get("later", soon()) == b"x"


def test_response_with_the_wrong_range_is_retried(store: S3Store, proxy: S3Proxy) -> None:
    from tests.support.cloud.s3_proxy import Exchange

    async def another_range(exchange: Exchange) -> None:
        head, body = await exchange.forward()
        exchange.writer.write(head.replace(b"bytes 100-", b"bytes 0-") + body)

    proxy.add(Rule(another_range, method="GET"))
    assert store.get(KEY, soon(), start=100, length=50) == DATA[100:150]
    assert [m for m, _ in proxy.requests].count("GET") == 3  # bucket, wrong, right


def test_wrong_credentials_give_a_one_line_error_without_secrets(
    minio_place: StoreLocation,
) -> None:
    for place in (
        replace(minio_place, secret_key="not-the-secret"),
        replace(minio_place, access_key="unknown-key", secret_key="not-the-secret"),
    ):
        store = _store(place)
        with pytest.raises(StoreRefused, match="SPRAWL_S3_ACCESS_KEY") as caught:
            store.prepare(soon())
        assert "\n" not in caught.value.detail
        assert "not-the-secret" not in repr(caught.value)
        assert "not-the-secret" not in repr(place)
        store.close()


@pytest.mark.parametrize(
    ("fault", "kind", "message"),
    [
        (status(403, "AccessDenied"), StoreRefused, "does not allow these keys to put b"),
        (status(403), StoreRefused, "403"),
        (
            status(403, "RequestTimeTooSkewed", "Date: Thu, 01 Jan 2099 00:00:00 GMT\r\n"),
            StoreRefused,
            r"the local clock is \d+ s behind",
        ),
        (status(404, "NoSuchBucket"), StoreRefused, "it has no bucket"),
        (status(507, "XMinioStorageFull"), StorageFull, "XMinioStorageFull"),
        (status(409, "BucketAlreadyExists"), StoreRefused, "BucketAlreadyExists"),
        (status(501, "NotImplemented"), StoreRefused, "NotImplemented"),
        (status(400, "EntityTooLarge"), StoreRefused, "EntityTooLarge"),
    ],
)
def test_permanent_error_is_explained_and_not_retried(
    store: S3Store, proxy: S3Proxy, fault: Fault, kind: type[SprawlError], message: str
) -> None:
    rule = proxy.add(Rule(fault, method="PUT", count=None))
    with pytest.raises(kind, match=message):
        store.put("b", b"x", soon())
    assert rule.hits == 1


def test_offline_server_raises_unreachable() -> None:
    place = StoreLocation("http://127.0.0.1:1", "bucket", host="127.0.0.1:1", secret_key="s3cr3t")
    store = _store(replace(place, access_key="k3y"))
    with pytest.raises(StoreUnreachable, match="refused") as caught:
        store.head(KEY, soon(0.5))
    assert caught.value.retryable
    assert "\n" not in caught.value.detail
    store.close()


def test_prepare_does_not_retry_a_refused_connection() -> None:
    pauses: list[float] = []
    place = StoreLocation("http://127.0.0.1:1", "bucket", host="127.0.0.1:1", secret_key="s3cr3t")
    store = _store(replace(place, access_key="k3y"), sleep=pauses.append)
    with pytest.raises(StoreUnreachable, match="refused") as caught:
        store.prepare(soon())
    assert caught.value.retryable
    assert pauses == []
    store.close()


def test_prepare_does_not_retry_a_non_tls_server(minio_place: StoreLocation) -> None:
    pauses: list[float] = []
    secure = replace(minio_place, url=f"https://{minio_place.host}", is_secure=True)
    store = _store(secure, sleep=pauses.append)
    with pytest.raises(StoreUnreachable, match=r"over https: (wrong version|record layer failure)"):
        store.prepare(soon())
    assert pauses == []
    store.close()


def test_interrupted_tls_handshake_is_retried(minio_place: StoreLocation) -> None:
    pauses: list[float] = []
    listener = socket.create_server(("127.0.0.1", 0))
    host = f"127.0.0.1:{listener.getsockname()[1]}"

    def break_off_twice() -> None:
        with listener:
            with listener.accept()[0] as first:
                first.recv(65_536)
            second = listener.accept()[0]
        with second:
            second.recv(65_536)

    store = _store(
        replace(minio_place, url=f"https://{host}", host=host, is_secure=True),
        sleep=pauses.append,
    )
    with ThreadPoolExecutor(1) as pool:
        broken = pool.submit(break_off_twice)
        # The listener is closed by the third attempt.
        with pytest.raises(StoreUnreachable, match="refused"):
            store.prepare(soon())
        broken.result()
    assert len(pauses) == 2
    store.close()


def test_credentials_are_never_logged(
    store: S3Store, proxy: S3Proxy, minio_place: StoreLocation, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    proxy.add(Rule(status(500, "InternalError"), method="PUT", count=1))
    store.put("b", DATA, soon())
    proxy.add(Rule(status(403, "AccessDenied"), method="GET", count=1))
    with pytest.raises(StoreRefused):
        store.get("b", soon())
    assert "retrying: " in caplog.text
    assert minio_place.secret_key not in caplog.text
    assert minio_place.access_key not in caplog.text


def test_connections_return_to_the_pool_after_faults(store: S3Store, proxy: S3Proxy) -> None:
    for fault in (half_body, status(500, "InternalError"), status(403, "AccessDenied")):
        for _ in range(6):  # In total, more faults than the pool has connections.
            proxy.add(Rule(fault, method="GET"))
            try:
                assert store.get(KEY, soon()) == DATA
            except StoreRefused:
                continue


def test_no_request_uses_the_multipart_api(
    store: S3Store, proxy: S3Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A busy server needs more than the fixture's timeout to store this object.
    monkeypatch.setattr(s3_client, "STORE_IDLE_TIMEOUT_S", 10)
    store.put("large", bytes(6 << 20), soon())
    assert store.uploads("", soon()) == []
    assert not [path for _, path in proxy.requests if "upload" in path]


def test_403_for_a_missing_key_is_not_found(store: S3Store, proxy: S3Proxy) -> None:
    for method in ("GET", "HEAD"):
        proxy.add(Rule(status(403, "AccessDenied"), method=method, path=r"[^?]*/a/.*", count=None))
    for call in (store.get, store.head):
        with pytest.raises(ObjectNotFound):
            call(KEY[:-1], soon())
        with pytest.raises(StoreRefused):
            call(KEY, soon())
    assert store.put("a/new", b"x", soon(), create_only=True).size_bytes == 1


def test_a_wrong_region_names_the_right_one(store: S3Store, proxy: S3Proxy) -> None:
    proxy.add(Rule(status(301, "PermanentRedirect", "x-amz-bucket-region: eu-west-1\r\n")))
    with pytest.raises(StoreRefused, match=r"is in eu-west-1\): set SPRAWL_S3_REGION"):
        store.prepare(soon())


def test_puts_of_all_threads_share_the_bandwidth() -> None:
    from tests.support.fakes.clock import ManualClock

    clock = ManualClock()
    slept: list[float] = []

    def sleep(seconds: float) -> None:
        slept.append(seconds)
        clock.advance(int(seconds * 1e9))

    bandwidth = BandwidthLimiter(1000, clock, sleep)
    for _ in range(5):
        bandwidth.take(500)
    assert sum(slept) == pytest.approx(2.0)
    unbounded = BandwidthLimiter(0, clock, sleep)
    unbounded.take(10**9)
    assert len(slept) == 4
