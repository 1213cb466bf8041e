"""Large uploads are read back unless the server verifies their CRC-32C."""

import random
import re
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace

import pytest

from sprawl._native import crc32c
from sprawl.cloud.store.location import StoreLocation
from sprawl.cloud.store.objects import Store, put_and_verify
from sprawl.errors import ObjectDamaged, ObjectNotFound, StoreRefused
from sprawl.limits import MIB
from tests.support.cloud.s3_proxy import Exchange, Rule, S3Proxy, forgotten, reset_at, status
from tests.support.cloud.servers import new_bucket, through
from tests.unit.cloud.stores import KINDS, new_store, soon

pytestmark = pytest.mark.medium
LARGE = random.Random(1).randbytes(MIB)
HEADER = b"x-amz-checksum-crc32c"


@pytest.fixture
def proxy(minio_place: StoreLocation) -> Iterator[S3Proxy]:
    host, port = minio_place.host.rsplit(":", 1)
    with S3Proxy(host, int(port)) as found:
        yield found


@pytest.fixture
def proxied(minio_place: StoreLocation, proxy: S3Proxy) -> Iterator[Store]:
    place = replace(through(minio_place, proxy.endpoint), bucket=new_bucket())
    with closing(new_store(place)) as found:
        found.prepare(soon())
        yield found


def upload_first_build(store: Store) -> None:
    put_and_verify(store, "first/segment", LARGE, soon())
    put_and_verify(store, "first/manifest", b"manifest", soon())


def methods_of_upload(store: Store, proxy: S3Proxy) -> list[str]:
    proxy.requests.clear()
    put_and_verify(store, "segment", memoryview(LARGE), soon())
    methods = [method for method, _ in proxy.requests]
    assert store.get("segment", soon()) == LARGE
    return methods


def test_crc32c_has_the_standard_check_value() -> None:
    assert crc32c(b"123456789") == 0xE3069283


@pytest.mark.parametrize("kind", KINDS)
def test_every_store_notices_a_replaced_object(store: Store) -> None:
    upload_first_build(store)
    checksum = store.put_unverified("segment", LARGE, soon())
    assert store.has_content("segment", LARGE, soon(), crc32c=checksum)
    for other in (LARGE[:-1], LARGE[::-1], b""):
        store.put_unverified("segment", other, soon())
        assert not store.has_content("segment", LARGE, soon(), crc32c=checksum)


@pytest.mark.needs("minio")
def test_a_verified_upload_is_not_downloaded(proxied: Store, proxy: S3Proxy) -> None:
    assert methods_of_upload(proxied, proxy) == ["PUT", "GET"]
    upload_first_build(proxied)
    assert methods_of_upload(proxied, proxy) == ["PUT", "HEAD"]


@pytest.mark.needs("minio")
def test_corruption_in_transit_is_retried(proxied: Store, proxy: S3Proxy) -> None:
    async def flip_a_bit(exchange: Exchange) -> None:
        exchange.body = bytes([exchange.body[0] ^ 1]) + exchange.body[1:]
        exchange.writer.writelines(await exchange.forward())

    upload_first_build(proxied)
    proxy.add(Rule(flip_a_bit, "PUT"))
    assert methods_of_upload(proxied, proxy) == ["PUT", "PUT", "HEAD"]


@pytest.mark.needs("minio")
def test_a_lost_upload_is_detected(proxied: Store, proxy: S3Proxy) -> None:
    upload_first_build(proxied)
    proxy.add(Rule(forgotten, "PUT", count=2))
    with pytest.raises(ObjectNotFound):
        put_and_verify(proxied, "segment", LARGE, soon())
    with pytest.raises(ObjectDamaged):
        put_and_verify(proxied, "first/segment", LARGE[::-1], soon())


@pytest.mark.needs("minio")
@pytest.mark.parametrize(
    "fault",
    [
        forgotten,
        status(400, "BadDigest"),
        status(501, "NotImplemented"),
        status(403, "AccessDenied"),
        status(500, "InternalError"),
        reset_at(0),
    ],
    ids=[
        "accepts-any",
        "rejects-any",
        "not-implemented",
        "denies-unsigned-payloads",
        "internal-error",
        "resets",
    ],
)
def test_other_servers_are_read_back(proxied: Store, proxy: S3Proxy, fault) -> None:
    async def without_crc32c_support(exchange: Exchange) -> None:
        if HEADER in exchange.head.lower():
            await fault(exchange)
        else:
            exchange.writer.writelines(await exchange.forward())

    proxy.add(Rule(without_crc32c_support, "PUT", count=None))
    upload_first_build(proxied)
    assert methods_of_upload(proxied, proxy) == ["PUT", "GET"]


@pytest.mark.needs("minio")
def test_a_transient_failure_does_not_end_verification(proxied: Store, proxy: S3Proxy) -> None:
    put_and_verify(proxied, "segment", LARGE, soon())
    proxy.add(Rule(status(503, "SlowDown"), "PUT"))
    put_and_verify(proxied, "manifest", b"manifest", soon())
    upload_first_build(proxied)
    assert methods_of_upload(proxied, proxy) == ["PUT", "HEAD"]


@pytest.mark.needs("minio")
def test_an_object_without_a_stored_checksum_is_read_back(proxied: Store, proxy: S3Proxy) -> None:
    async def hide_checksum(exchange: Exchange) -> None:
        head, _ = await exchange.forward()
        exchange.writer.write(re.sub(rb"(?im)^%b:[^\r]*\r\n" % HEADER, b"", head))

    upload_first_build(proxied)
    proxy.add(Rule(hide_checksum, "HEAD"))
    assert methods_of_upload(proxied, proxy) == ["PUT", "HEAD", "GET"]


@pytest.mark.needs("minio")
def test_the_server_is_tested_again_after_a_failure(proxied: Store, proxy: S3Proxy) -> None:
    upload_first_build(proxied)
    proxy.add(Rule(status(403, "AccessDenied"), "PUT", count=3))
    for data in (LARGE, b"manifest"):
        with pytest.raises(StoreRefused):
            put_and_verify(proxied, "segment", data, soon())
    assert methods_of_upload(proxied, proxy) == ["PUT", "GET"]
    upload_first_build(proxied)
    assert methods_of_upload(proxied, proxy) == ["PUT", "HEAD"]
