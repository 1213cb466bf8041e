"""Lifecycle rules, archive storage classes and Object Lock, as the S3 store sees them."""

import random
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace

import pytest
from minio import Minio
from minio.commonconfig import ENABLED, GOVERNANCE, Filter
from minio.lifecycleconfig import Expiration, LifecycleConfig
from minio.lifecycleconfig import Rule as LifecycleRule
from minio.objectlockconfig import DAYS, ObjectLockConfig

from sprawl.cloud.audit.rule_check import describe_harmful_rules
from sprawl.cloud.store.location import StoreLocation
from sprawl.cloud.store.rules import BucketRule, parse_lifecycle
from sprawl.cloud.store.s3 import S3Store
from sprawl.errors import ObjectArchived
from sprawl.system.clock import SystemClock
from tests.support.cloud.s3_proxy import Exchange, Rule, S3Proxy, page, status
from tests.support.cloud.servers import new_bucket, through
from tests.unit.cloud.stores import soon

PATH = "sprawl/c1/"
KEY = f"{PATH}_sprawl/history"
EXPIRE = "<Expiration><Days>30</Days></Expiration>"
ARCHIVE = "<Transition><Days>{}</Days><StorageClass>{}</StorageClass></Transition>"


@pytest.mark.parametrize(
    ("rule", "expected"),
    [
        (f"<Filter/>{EXPIRE}", "deletes objects under sprawl/c1/ after 30 days"),
        (f"<Prefix>spr</Prefix>{EXPIRE}", "deletes objects under sprawl/c1/ after"),
        (f"<Filter><Prefix>{PATH}data/</Prefix></Filter>{EXPIRE}", "under sprawl/c1/data/"),
        (
            f"<Filter><And><Prefix>sprawl/</Prefix><ObjectSizeLessThan>9</ObjectSizeLessThan></And></Filter>{EXPIRE}",
            "deletes",
        ),
        ("<Expiration><Date>2030-01-01T00:00:00Z</Date></Expiration>", "from 2030-01-01 on"),
        (
            ARCHIVE.format(30, "STANDARD_IA") + ARCHIVE.format(90, "DEEP_ARCHIVE"),
            "moves objects under sprawl/c1/ to DEEP_ARCHIVE after 90 days",
        ),
        (ARCHIVE.format(0, "GLACIER"), "to GLACIER after 0 days"),
        (ARCHIVE.format(1, "GLACIER_IR"), ""),
        (f"<Filter><Prefix>logs/</Prefix></Filter>{EXPIRE}", ""),
        (f"<Filter><Prefix>sprawl/c2/</Prefix></Filter>{EXPIRE}", ""),
        (f"<Filter><Prefix>{PATH}_sprawl/trash/</Prefix></Filter>{EXPIRE}", ""),
        (f"<Filter><Tag><Key>a</Key><Value>b</Value></Tag></Filter>{EXPIRE}", ""),
        (f"<Status>Disabled</Status>{EXPIRE}", ""),
        (
            "<Expiration><ExpiredObjectDeleteMarker>true</ExpiredObjectDeleteMarker></Expiration>",
            "",
        ),
        (
            "<NoncurrentVersionExpiration><NoncurrentDays>1</NoncurrentDays></NoncurrentVersionExpiration>",
            "",
        ),
    ],
)
def test_only_harmful_rules_are_named(rule: str, expected: str) -> None:
    document = (
        '<LifecycleConfiguration xmlns="http://s3.amazonaws.com/doc/2006-03-01/">'
        f"<Rule><ID>tidy</ID>{rule}<Status>Enabled</Status></Rule></LifecycleConfiguration>"
    )
    detail = describe_harmful_rules(parse_lifecycle(document.encode()), PATH)
    assert (expected in detail and "'tidy'" in detail) if expected else not detail


@pytest.mark.parametrize(
    ("action", "condition", "expected"),
    [
        ("<Delete/>", "<Age>30</Age>", "a lifecycle rule deletes objects under sprawl/c1/ after 30 days"),
        ("<Delete/>", "<Age>0</Age><IsLive>true</IsLive>", "after 0 days"),
        ("<Delete/>", "<CreatedBefore>2030-01-01</CreatedBefore>", "if created before 2030-01-01"),
        ("<Delete/>", f"<MatchesPrefix>a/</MatchesPrefix><MatchesPrefix>{PATH}data/</MatchesPrefix>", "data/ at once"),
        ("<Delete/>", "<MatchesPrefix><Prefix>a/</Prefix><Prefix>spr</Prefix></MatchesPrefix>", "deletes"),
        ("<Delete/>", "<MatchesSuffix>.parquet</MatchesSuffix>", "if its other conditions match"),
        ("<Delete/>", "<Age>30</Age><MatchesPrefix>logs/</MatchesPrefix>", ""),
        ("<Delete/>", "<Age>30</Age><IsLive>false</IsLive>", ""),
        ("<Delete/>", "<NumberOfNewerVersions>2</NumberOfNewerVersions>", ""),
        ("<Delete/>", "<DaysSinceNoncurrentTime>7</DaysSinceNoncurrentTime>", ""),
        ("<Delete/>", "<DaysSinceCustomTime>7</DaysSinceCustomTime>", ""),
        ("<SetStorageClass>ARCHIVE</SetStorageClass>", "<Age>30</Age>", ""),
        ("<AbortIncompleteMultipartUpload/>", "<Age>1</Age>", ""),
    ],
)  # fmt: skip
def test_rules_of_google_cloud_storage(action: str, condition: str, expected: str) -> None:
    rule = f"<Rule><Action>{action}</Action><Condition>{condition}</Condition></Rule>"
    document = f"<LifecycleConfiguration>{rule}</LifecycleConfiguration>"
    detail = describe_harmful_rules(parse_lifecycle(document.encode()), PATH)
    assert expected in detail if expected else not detail


@pytest.fixture
def proxied(minio_place: StoreLocation) -> Iterator[tuple[S3Store, S3Proxy, Minio, str]]:
    """Provide a store behind a proxy, a direct client, and their bucket with Object Lock."""
    host, port = minio_place.host.rsplit(":", 1)
    client = Minio(minio_place.host, minio_place.access_key, minio_place.secret_key, secure=False)
    client.make_bucket(bucket := new_bucket(), object_lock=True)
    with S3Proxy(host, int(port)) as proxy:
        place = replace(through(minio_place, proxy.endpoint), bucket=bucket)
        with closing(S3Store(place, clock=SystemClock(), rng=random.Random(7))) as store:
            store.put(KEY, b"marker", soon())
            yield store, proxy, client, bucket


@pytest.mark.medium
@pytest.mark.needs("minio")
def test_rules_are_read_from_the_server(proxied) -> None:
    store, proxy, client, bucket = proxied
    assert store.read_rules(KEY, soon()) == []
    rule = LifecycleRule(ENABLED, Filter(prefix="sprawl/"), "tidy", expiration=Expiration(days=1))
    client.set_bucket_lifecycle(bucket, LifecycleConfig([rule]))
    client.set_object_lock_config(bucket, ObjectLockConfig(GOVERNANCE, 7, DAYS))
    assert store.read_rules(KEY, soon()) == [
        BucketRule("lock", "for 7 days"),
        BucketRule("expire", "after 1 day", "tidy", "sprawl/"),
    ]
    proxy.add(Rule(status(403, "AccessDenied"), path=r".*\?(lifecycle|object-lock).*", count=None))
    assert store.read_rules(KEY, soon()) == [BucketRule("expire", "by age", "tidy")]


@pytest.mark.medium
@pytest.mark.needs("minio")
def test_an_archived_object_has_its_own_error(proxied) -> None:
    store, proxy, _, _ = proxied
    proxy.add(Rule(status(403, "InvalidObjectState"), method="GET"))
    with pytest.raises(ObjectArchived, match=KEY):
        store.get(KEY, soon())
    proxy.add(Rule(status(403, "ObjectNotInActiveTierError"), method="PUT"))
    with pytest.raises(ObjectArchived):
        store.clone(KEY, "copy", soon())


@pytest.mark.medium
@pytest.mark.needs("minio")
def test_puts_get_the_checksum_that_object_lock_requires(proxied) -> None:
    store, proxy, client, bucket = proxied
    client.set_object_lock_config(bucket, ObjectLockConfig(GOVERNANCE, 1, DAYS))
    message = "Content-MD5 OR x-amz-checksum- HTTP header is required"
    body = f"<Error><Code>InvalidRequest</Code><Message>{message}</Message></Error>".encode()
    rejected: list[str] = []

    async def require_md5(exchange: Exchange) -> None:
        if b"content-md5:" in exchange.head.lower():
            exchange.writer.writelines(await exchange.forward())
        else:
            rejected.append(exchange.path)
            await page(400, "application/xml", body)(exchange)

    proxy.add(Rule(require_md5, method="PUT", count=None))
    store.put_unverified("segment", b"rows", soon())
    store.put(KEY, b"", soon())
    store.delete("segment", soon())
    store.put("segment", b"again", soon(), create_only=True)
    assert (len(rejected), store.get("segment", soon())) == (1, b"again")
