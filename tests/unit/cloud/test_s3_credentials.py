"""Temporary credentials from loopback mocks, used on MinIO under the manual's minimal policy."""

import contextlib
import logging
import os
import random
import socket
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest

from sprawl.cloud.store.s3 import S3Store
from sprawl.errors import ObjectNotFound, StoreRefused, StoreUnreachable
from sprawl.system.clock import SECOND_NS
from tests.support.cloud.credentials_server import credentials_server, restricted_credentials
from tests.support.cloud.s3_proxy import Rule, S3Proxy, status
from tests.support.cloud.servers import new_bucket
from tests.support.fakes.clock import ManualClock
from tests.unit.cloud.locations import place_of
from tests.unit.cloud.stores import soon

pytestmark = pytest.mark.needs("minio")
MINUTE_NS = 60 * SECOND_NS


@pytest.fixture
def bucket():
    return new_bucket()


@pytest.fixture
def clock():
    return ManualClock(time.time_ns())


@pytest.fixture
def server(minio_place, bucket, tmp_path):
    with credentials_server(restricted_credentials(minio_place, bucket), tmp_path) as started:
        yield started


@pytest.fixture
def connect(minio_place, bucket, server, clock, monkeypatch):
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    with contextlib.ExitStack() as stack:

        def open_store(platform, endpoint=minio_place.url, **overrides):
            variables = server.variables(platform) | overrides
            stack.enter_context(mock.patch.dict(os.environ, variables))
            place = place_of(endpoint, SPRAWL_S3_BUCKET=bucket, **variables)
            store = S3Store(place, clock=clock, rng=random.Random(7))
            stack.callback(store.close)
            return store

        yield open_store


@pytest.mark.medium
@pytest.mark.parametrize("platform", ["session", "aws-variables", "oidc", "ec2", "ecs", "pod"])
def test_every_operation_works_under_the_minimal_policy(connect, server, platform, caplog):
    caplog.set_level(logging.DEBUG)
    store = connect(platform)
    store.prepare(soon())
    store.put("sprawl/a", b"data", soon(), create_only=True)
    assert store.get("sprawl/a", soon()) == b"data"
    assert [info.key for info in store.page("sprawl/", soon())] == ["sprawl/a"]
    assert store.uploads("sprawl/", soon()) == []
    store.delete("sprawl/a", soon())
    with pytest.raises(ObjectNotFound):
        store.head("sprawl/a", soon())
    with pytest.raises(StoreRefused):
        store.page("", soon())
    with pytest.raises(StoreRefused):
        store.put("other/a", b"data", soon())
    keys = server.credentials
    for secret in ("identity-token", keys.secret_key, keys.session_token):
        assert secret not in caplog.text


def test_credentials_are_shared_and_refreshed_with_the_rotated_token(
    connect, server, clock, caplog
):
    store = connect("oidc")
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(store.prepare, [soon()] * 8))
    assert len(server.paths) == 1
    server.token_file.write_text("rotated")
    clock.advance(58 * MINUTE_NS)
    store.prepare(soon())
    assert len(server.paths) == 2
    assert "cannot get" not in caplog.text


def test_an_outage_matters_only_after_expiry(connect, server, clock):
    store = connect("ec2")
    store.prepare(soon())
    server.failure = 503, ""
    clock.advance(58 * MINUTE_NS)
    store.prepare(soon())
    clock.advance(10 * MINUTE_NS)
    with pytest.raises(StoreUnreachable, match="cannot get S3 credentials"):
        store.prepare(soon(0.5))
    server.failure = None
    store.prepare(soon())


def test_a_token_that_s3_reports_as_expired_is_replaced(connect, server, minio_place):
    with S3Proxy("127.0.0.1", int(minio_place.host.rpartition(":")[2])) as proxy:
        proxy.add(Rule(status(400, "ExpiredToken"), count=2))
        with pytest.raises(StoreRefused, match="expired session token"):
            connect("session", proxy.endpoint).prepare(soon())
        connect("oidc", proxy.endpoint).prepare(soon())
    assert len(server.paths) == 2


@pytest.mark.parametrize("platform", ["oidc", "ecs"])
@pytest.mark.parametrize(
    ("failure", "message"),
    [
        ((400, "<Code>InvalidIdentityToken</Code>identity-token"), "400 InvalidIdentityToken"),
        ((200, "identity-token"), "no valid credentials"),
        ((200, "[]"), "no valid credentials"),
        ((200, "x" * 270_000), "too large"),
    ],
)
def test_bad_responses_are_reported_without_secrets(connect, server, platform, failure, message):
    server.failure = failure
    with pytest.raises(StoreRefused, match=message) as caught:
        connect(platform).prepare(soon())
    assert "identity-token" not in "".join(traceback.format_exception(caught.value))


def test_a_missing_token_file_is_named(connect, server):
    server.token_file.unlink()
    with pytest.raises(StoreRefused, match=r"cannot read .*token: No such file"):
        connect("oidc").prepare(soon())


def test_a_silent_endpoint_times_out(connect):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        with pytest.raises(StoreUnreachable, match="timed out"):
            connect("ec2", SPRAWL_S3_CREDENTIALS_ENDPOINT=url).prepare(soon(0.5))


def test_only_the_configured_endpoint_is_contacted(connect, server, tmp_path):
    with credentials_server(server.credentials, tmp_path) as other:
        store = connect("pod", AWS_CONTAINER_CREDENTIALS_FULL_URI=f"{other.url}/pod")
        with pytest.raises(StoreRefused, match="different endpoint"):
            store.prepare(soon())
    assert other.paths == []
