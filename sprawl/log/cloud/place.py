"""Where an object store is, as the settings say it.

In: endpoint, bucket, region, keys. Out: a ``StorePlace``, or SettingsError with one line (the
process ends with 2). Invariants: nothing is contacted; the keys are shown nowhere, not even by
``repr``. Source: docs/compat.md; the naming rules of S3 buckets.
"""

import re
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import unquote, urlsplit

from sprawl.errors import SettingsError
from sprawl.log.cloud.auth import AuthOptions, Role, resolve_keys, resolve_role

_BUCKET: Final = re.compile(r"(?!\d+\.\d+\.\d+\.\d+$)[a-z0-9](?:[a-z0-9-]|\.(?!\.)){1,61}[a-z0-9]")
# Names of 1 to 63 characters between dots: of others not even the address can be asked for.
_NAME: Final = r"[A-Za-z0-9_-]{1,63}"
_HOST: Final = re.compile(
    rf"(?:{_NAME}(?:\.{_NAME})*\.?|\[[0-9A-Fa-f:.]+\])(?::[0-9]{{1,5}})?", re.ASCII
)
_SCHEMES: Final = ("http", "https")
_DEFAULT_REGION: Final = "us-east-1"
_REGION: Final = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9_-]{0,61}[A-Za-z0-9])?")
# S3's own names. Other hosts under amazonaws.com, such as load balancers, are ordinary servers.
_AWS_S3: Final = re.compile(
    r"(?P<name>(?P<before>.+\.)?s3(?P<middle>[.-].+)?\.amazonaws\.com(?:\.cn)?)"
    r"\.?(?P<port>:\d+)?"
)
_AWS_REGION: Final = re.compile(r"[.-]([a-z]{2}(?:-[a-z]+)+-\d+)(?=\.|$)")


@dataclass(frozen=True, slots=True)
class StorePlace:
    """An S3 endpoint (``host``, ``is_secure``) or a directory (``folder``); ``shown`` names it."""

    shown: str
    bucket: str
    region: str = _DEFAULT_REGION
    host: str = ""
    is_secure: bool = False
    folder: str = ""
    access_key: str = field(default="", repr=False)
    secret_key: str = field(default="", repr=False)
    session_token: str = field(default="", repr=False)
    role: Role | None = None


def parse_place(
    endpoint: str,
    *,
    bucket: str,
    region: str,
    access_key: str = "",
    secret_key: str = "",
    auth: AuthOptions | None = None,
) -> StorePlace:
    """Parse ``http(s)://host[:port]``, ``host[:port]`` or ``file:///path``.

    Without a scheme, Amazon S3 and port 443 use TLS. An empty ``region`` is derived from the
    endpoint. All but ``file://`` need credentials.
    """
    if not endpoint:
        raise _refused("the cloud tier needs an endpoint: set MINIO_ENDPOINT", "MINIO_ENDPOINT")
    if not _BUCKET.fullmatch(bucket):
        raise _refused(
            f"bucket {bucket!r}: 3 to 63 lowercase letters, digits, hyphens and single dots",
            "SPRAWL_S3_BUCKET",
        )
    scheme, _, rest = endpoint.rpartition("://")
    scheme = scheme.lower()
    if scheme == "file":
        return _folder(rest, bucket, region or _DEFAULT_REGION)
    if scheme not in ("", *_SCHEMES):
        raise _unknown(scheme, "begins with none of http://, https://, file://")
    host, auth = _parse_host(endpoint, rest), auth or AuthOptions()
    prefers_tls = host.endswith(":443")
    if (aws := _AWS_S3.fullmatch(host.lower())) and ".elb." not in aws["name"]:
        fallback = auth.environment.get("AWS_REGION") or auth.environment.get("AWS_DEFAULT_REGION")
        host, region = _resolve_aws(aws, region, fallback or "")
        prefers_tls = not host.endswith(":80")
    scheme = scheme or ("https" if prefers_tls else "http")
    if region and not _REGION.fullmatch(region):
        raise _refused(
            f"invalid region {region!r}: expected a name like eu-west-1", "SPRAWL_S3_REGION"
        )
    role = resolve_role(auth)
    access_key, secret_key, token = (
        ("", "", "") if role else resolve_keys(access_key, secret_key, auth)
    )
    if not (role or (access_key and secret_key)):
        raise _refused(
            f"the cloud tier at {host} needs keys: set MINIO_ACCESS_KEY and MINIO_SECRET_KEY",
            "MINIO_ACCESS_KEY" if not access_key else "MINIO_SECRET_KEY",
        )
    return StorePlace(
        shown=f"{scheme}://{host}",
        bucket=bucket,
        region=region or _DEFAULT_REGION,
        host=host,
        is_secure=scheme == "https",
        access_key=access_key,
        secret_key=secret_key,
        session_token=token,
        role=role,
    )


def _parse_host(endpoint: str, rest: str) -> str:
    if "@" in rest:
        raise _unknown("", "must not hold keys; set MINIO_ACCESS_KEY and MINIO_SECRET_KEY")
    host = rest.removesuffix("/")
    if not _HOST.fullmatch(host):
        raise _unknown(endpoint, "is no http(s)://host:port and no host:port (a path is not taken)")
    try:
        port = urlsplit(f"//{host}").netloc.rpartition("]")[2].rpartition(":")[2]
    except ValueError as error:
        raise _unknown(endpoint, f"has no address: {error}") from error
    if ":" in host.rpartition("]")[2] and not 0 < int(port) < 65_536:
        raise _unknown(endpoint, f"has no port from 1 to 65535: {port}")
    return host


def _resolve_aws(host: re.Match[str], region: str, fallback: str) -> tuple[str, str]:
    """Return the host and region to use for an Amazon S3 endpoint."""
    name, port = host["name"], host["port"] or ""
    if host["before"] and ".vpce." not in name:
        raise _unknown(name, "includes a bucket name: remove it and set SPRAWL_S3_BUCKET")
    if (named := _AWS_REGION.search(host["middle"] or "")) is None:
        return name + port, region or fallback
    # minio sends requests to the configured region whatever the host says, and does not
    # understand the legacy form s3-REGION.
    region = region or named[1]
    before, _, after = name.rpartition(named[0])
    return f"{before}.{region}{after}{port}", region


def _folder(rest: str, bucket: str, region: str) -> StorePlace:
    path = unquote(rest.removeprefix("localhost"))
    if not path.startswith("/") or "\0" in path:
        raise _unknown(f"file://{rest}", "is no file:///absolute/path")
    return StorePlace(shown=f"file://{path}", bucket=bucket, region=region, folder=path)


def _unknown(endpoint: str, why: str) -> SettingsError:
    return _refused(f"endpoint {endpoint} {why}".replace("  ", " "), "MINIO_ENDPOINT")


def _refused(detail: str, where: str) -> SettingsError:
    return SettingsError(detail, location=where)
