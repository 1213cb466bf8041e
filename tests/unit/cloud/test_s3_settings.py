"""Region, TLS and credentials as derived from settings. These tests open no connection."""

import socket

import pytest
from minio import Minio

from sprawl.errors import SettingsError
from tests.unit.cloud.locations import place_of

KEYS = {"MINIO_ACCESS_KEY": "key", "MINIO_SECRET_KEY": "s3cr3t"}
LOCAL = "http://127.0.0.1:1"
MODE, ENDPOINT = "SPRAWL_S3_CREDENTIALS", "SPRAWL_S3_CREDENTIALS_ENDPOINT"


@pytest.fixture(autouse=True)
def no_network(monkeypatch):
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: pytest.fail("tried to connect"))


@pytest.mark.parametrize(
    ("endpoint", "region", "host"),
    [
        ("s3.eu-west-1.amazonaws.com", "eu-west-1", ""),
        ("https://S3.EU-West-1.amazonaws.com.:443/", "eu-west-1", "s3.eu-west-1.amazonaws.com"),
        ("s3-eu-west-1.amazonaws.com", "eu-west-1", "s3.eu-west-1.amazonaws.com"),
        ("s3.amazonaws.com", "us-east-1", "s3.us-east-1.amazonaws.com"),
        ("s3-external-1.amazonaws.com", "us-east-1", ""),
        ("s3.dualstack.ap-southeast-2.amazonaws.com", "ap-southeast-2", ""),
        ("s3-fips.us-gov-west-1.amazonaws.com", "us-gov-west-1", ""),
        ("s3.cn-north-1.amazonaws.com.cn", "cn-north-1", ""),
        ("bucket.vpce-1a2b-3c4d.s3.eu-north-1.vpce.amazonaws.com", "eu-north-1", ""),
    ],
)
def test_aws_endpoints_use_tls_and_their_own_region(endpoint, region, host):
    place = place_of(endpoint, **KEYS)
    assert place.region == region
    client = Minio(place.host, "key", "secret", secure=place.is_secure, region=place.region)
    # With a known region, presigning is a local computation.
    url = client.presigned_get_object("messages", "a")
    assert url.startswith(f"https://messages.{host or endpoint}/a?")
    assert f"%2F{region}%2Fs3%2F" in url


@pytest.mark.parametrize(
    ("endpoint", "variable", "region"),
    [
        ("s3.amazonaws.com", "AWS_REGION", "sa-east-1"),
        ("s3.amazonaws.com", "AWS_DEFAULT_REGION", "sa-east-1"),
        ("s3.eu-west-1.amazonaws.com", "AWS_REGION", "eu-west-1"),
        ("s3.eu-west-1.amazonaws.com", "SPRAWL_S3_REGION", "sa-east-1"),
        ("http://minio:9000", "AWS_REGION", "us-east-1"),
    ],
)
def test_region_precedence(endpoint, variable, region):
    assert place_of(endpoint, **KEYS, **{variable: "sa-east-1"}).region == region


@pytest.mark.parametrize(
    ("endpoint", "is_secure"),
    [
        ("minio:443", True),
        ("http://s3.amazonaws.com", False),
    ],
)
def test_tls_for_other_endpoints(endpoint, is_secure):
    assert place_of(endpoint, **KEYS).is_secure == is_secure


@pytest.mark.parametrize("host", ["s3-proxy-1.eu-west-1.elb", "ec2-1-2-3-4.compute-1"])
def test_other_amazon_hosts_need_a_scheme(host):
    with pytest.raises(SettingsError, match="has no scheme"):
        place_of(f"{host}.amazonaws.com:9000", **KEYS)


def test_an_aws_session_token_is_not_mixed_with_other_keys():
    assert place_of(LOCAL, **KEYS, AWS_SESSION_TOKEN="other").session_token == ""


def test_a_bucket_in_the_host_name_is_rejected():
    with pytest.raises(SettingsError, match="includes a bucket name"):
        place_of("logs.s3.eu-west-1.amazonaws.com", **KEYS)


@pytest.mark.parametrize(
    ("variables", "message"),
    [
        ({}, "needs keys"),
        ({"AWS_WEB_IDENTITY_TOKEN_FILE": "token"}, "needs keys"),
        ({"AWS_CONTAINER_CREDENTIALS_FULL_URI": LOCAL}, "needs keys"),
        ({MODE: "instance-role"}, f"requires {ENDPOINT}"),
        ({MODE: "web-identity", ENDPOINT: "http://a:s3cr3t@localhost"}, f"requires {ENDPOINT}"),
        ({MODE: "web-identity", ENDPOINT: LOCAL}, "requires AWS_WEB_IDENTITY_TOKEN_FILE"),
        ({MODE: "instance-role", ENDPOINT: LOCAL, "AWS_WEB_IDENTITY_TOKEN_FILE": "t"}, "unset it"),
        ({ENDPOINT: LOCAL}, f"requires {MODE}="),
        ({**KEYS, "MINIO_REGION": "eu west"}, "invalid region"),
        ({"AWS_ACCESS_KEY_ID": "k", "AWS_SESSION_TOKEN": "s3cr3t\nx"}, "printable ASCII"),
    ],
)
def test_incomplete_or_invalid_settings_are_rejected(variables, message):
    with pytest.raises(SettingsError, match=message) as caught:
        place_of(LOCAL, **variables)
    assert "s3cr3t" not in caught.value.detail
