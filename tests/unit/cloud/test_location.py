"""Parsing of object store endpoints and bucket names."""

import pytest

from sprawl.cloud.store.location import StoreLocation, parse_location
from sprawl.errors import SettingsError


def _parse(endpoint: str, bucket: str = "sprawl-messages", secret: str = "s3cr3t") -> StoreLocation:
    return parse_location(
        endpoint, bucket=bucket, region="us-east-1", access_key="k3y", secret_key=secret
    )


@pytest.mark.parametrize(
    ("endpoint", "host", "is_secure", "shown"),
    [
        ("http://minio:9000", "minio:9000", False, "http://minio:9000"),
        ("minio:443", "minio:443", True, "https://minio:443"),
        ("[::1]:9000", "[::1]:9000", False, "http://[::1]:9000"),
        ("localhost", "localhost", False, "http://localhost"),
        ("https://s3.example.org/", "s3.example.org", True, "https://s3.example.org"),
        ("HTTPS://s3.example.org", "s3.example.org", True, "https://s3.example.org"),
        ("http://[::1]:9000", "[::1]:9000", False, "http://[::1]:9000"),
        ("127.0.0.2:80", "127.0.0.2:80", False, "http://127.0.0.2:80"),
        ("http://s3.example.org.:80", "s3.example.org.:80", False, "http://s3.example.org.:80"),
    ],
)
def test_an_s3_endpoint(endpoint: str, host: str, is_secure: bool, shown: str) -> None:
    place = _parse(endpoint)
    assert (place.host, place.is_secure, place.url) == (host, is_secure, shown)
    assert not place.folder


@pytest.mark.parametrize(
    ("endpoint", "folder"),
    [("file:///srv/cold", "/srv/cold"), ("file://localhost/a%20b", "/a b")],
)
def test_a_directory_needs_no_keys(endpoint: str, folder: str) -> None:
    place = parse_location(endpoint, bucket="sprawl-messages", region="us-east-1")
    assert (place.folder, place.host) == (folder, "")


@pytest.mark.parametrize(
    ("endpoint", "says"),
    [
        ("", "set SPRAWL_S3_ENDPOINT"),
        ("minio:9000", "has no scheme: write https://minio:9000, or http://minio:9000 "),
        ("10.0.0.1", "has no scheme"),
        ("127.example.org:9000", "has no scheme"),
        ("s3.amazonaws.com:80", "has no scheme"),
        ("ftp://host", "must start with"),
        ("http://", "must be http"),
        ("http://host/path", "without a path"),
        ("http://host:0", "invalid port 0: expected 1 to 65535"),
        ("http://host:99999", "invalid port"),
        ("http://host:9000?x=1", "must be http"),
        ("host name:9000", "must be http"),
        ("http://minio..local:9000", "must be http"),
        (f"http://{'a' * 64}:9000", "must be http"),
        ("http://[::::]:9000", "invalid address"),
        ("file://relative/path", "must be file:///"),
        ("file://", "must be file:///"),
        ("http://user:s3cr3t@host:9000", "must not contain keys"),
    ],
)
def test_invalid_endpoint_gives_a_one_line_error(endpoint: str, says: str) -> None:
    with pytest.raises(SettingsError, match=says) as caught:
        _parse(endpoint)
    assert "\n" not in caught.value.detail
    assert "s3cr3t" not in caught.value.detail
    assert caught.value.location == "MINIO_ENDPOINT"


@pytest.mark.parametrize(
    "bucket", ["", "ab", "Upper", "a_b", "-ab", "ab-", "a..b", "192.168.0.1", "a" * 64, "a/b"]
)
def test_invalid_bucket_name_is_rejected(bucket: str) -> None:
    with pytest.raises(SettingsError, match="bucket"):
        _parse("http://minio:9000", bucket)


def test_s3_requires_credentials() -> None:
    with pytest.raises(SettingsError, match="needs keys") as caught:
        _parse("http://minio:9000", secret="")
    assert caught.value.location == "MINIO_SECRET_KEY"


def test_repr_hides_credentials() -> None:
    shown = repr(_parse("http://minio:9000"))
    assert "s3cr3t" not in shown
    assert "k3y" not in shown
