"""Parse and validate the object store's endpoint, bucket, region and credentials.

Invalid settings raise a one-line SettingsError. Nothing here uses the network, and credentials
never appear in errors or in ``repr``.
"""

import re
from dataclasses import dataclass, field
from ipaddress import ip_address
from typing import Final
from urllib.parse import unquote, urlsplit

from sprawl.cloud.store.credential_settings import AuthOptions, Role, resolve_keys, resolve_role
from sprawl.cloud.store.proxy import Proxy, parse_proxy
from sprawl.errors import SettingsError

_BUCKET_NAME_REGEX: Final = re.compile(
    r"(?!\d+\.\d+\.\d+\.\d+$)[a-z0-9](?:[a-z0-9-]|\.(?!\.)){1,61}[a-z0-9]"
)
# DNS labels have 1 to 63 characters. The resolver rejects anything else.
_DNS_LABEL: Final = r"[A-Za-z0-9_-]{1,63}"
_HOST_REGEX: Final = re.compile(
    rf"(?:{_DNS_LABEL}(?:\.{_DNS_LABEL})*\.?|\[[0-9A-Fa-f:.]+\])(?::[0-9]{{1,5}})?", re.ASCII
)
_SCHEMES: Final = ("http", "https")
_DEFAULT_REGION: Final = "us-east-1"
_REGION_REGEX: Final = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9_-]{0,61}[A-Za-z0-9])?")
# S3's own names. Other hosts under amazonaws.com, such as load balancers, are ordinary servers.
_AWS_S3: Final = re.compile(
    r"(?P<name>(?P<before>.+\.)?s3(?P<middle>[.-].+)?\.amazonaws\.com(?:\.cn)?)"
    r"\.?(?P<port>:\d+)?"
)
_AWS_REGION: Final = re.compile(r"[.-]([a-z]{2}(?:-[a-z]+)+-\d+)(?=\.|$)")


@dataclass(frozen=True, slots=True)
class StoreLocation:
    """The location of a bucket: an S3 endpoint (``host``) or a local directory (``folder``).

    ``url`` is the URL for logs and errors.
    """

    url: str
    bucket: str
    region: str = _DEFAULT_REGION
    host: str = ""
    is_secure: bool = False
    folder: str = ""
    access_key: str = field(default="", repr=False)
    secret_key: str = field(default="", repr=False)
    session_token: str = field(default="", repr=False)
    role: Role | None = None
    proxy: Proxy | None = None


def parse_location(
    endpoint: str,
    *,
    bucket: str,
    region: str,
    access_key: str = "",
    secret_key: str = "",
    auth: AuthOptions | None = None,
    proxy: str = "",
) -> StoreLocation:
    """Parse ``http(s)://host[:port]``, ``host[:port]`` or ``file:///path``.

    Without a scheme, Amazon S3 and port 443 use TLS, a loopback host uses plain HTTP, and any other
    host is rejected. An empty ``region`` is derived from the endpoint. All but ``file://`` need
    credentials.
    """
    if not endpoint:
        raise _settings_error(
            "the cloud tier needs an endpoint: set SPRAWL_S3_ENDPOINT", "MINIO_ENDPOINT"
        )
    check_bucket_name(bucket)
    scheme, _, rest = endpoint.rpartition("://")
    scheme = scheme.lower()
    if scheme == "file":
        return _folder_location(rest, bucket, region or _DEFAULT_REGION)
    if scheme not in ("", *_SCHEMES):
        raise _invalid_endpoint(scheme, "must start with http://, https:// or file://")
    host, auth = _parse_host(endpoint, rest), auth or AuthOptions()
    prefers_tls = host.endswith(":443")
    if aws := _match_aws(host):
        fallback = auth.environment.get("AWS_REGION") or auth.environment.get("AWS_DEFAULT_REGION")
        host, region = _resolve_aws(aws, region, fallback or "")
        prefers_tls = not host.endswith(":80")
    if not (scheme or prefers_tls or _is_loopback(host)):
        raise _invalid_endpoint(
            host,
            f"has no scheme: write https://{host}, or http://{host} to send messages without TLS",
        )
    scheme = scheme or ("https" if prefers_tls else "http")
    if region and not _REGION_REGEX.fullmatch(region):
        raise _settings_error(
            f"invalid region {region!r}: expected a name like eu-west-1", "SPRAWL_S3_REGION"
        )
    role = resolve_role(auth)
    access_key, secret_key, token = (
        ("", "", "") if role else resolve_keys(access_key, secret_key, auth)
    )
    if not (role or (access_key and secret_key)):
        raise _settings_error(
            f"the cloud tier at {host} needs keys: set SPRAWL_S3_ACCESS_KEY and SPRAWL_S3_SECRET_KEY",
            "MINIO_ACCESS_KEY" if not access_key else "MINIO_SECRET_KEY",
        )
    return StoreLocation(
        url=f"{scheme}://{host}",
        bucket=bucket,
        region=region or _DEFAULT_REGION,
        host=host,
        is_secure=scheme == "https",
        access_key=access_key,
        secret_key=secret_key,
        session_token=token,
        role=role,
        proxy=parse_proxy(proxy),
    )


def check_bucket_name(bucket: str) -> None:
    """Raise SettingsError unless S3 accepts ``bucket`` as a name."""
    if _BUCKET_NAME_REGEX.fullmatch(bucket):
        return
    advice = "use 3 to 63 lowercase letters, digits, hyphens and single dots"
    if url := re.match(r"(?:s3a?://|gs://|arn:aws:s3:::)([^/]+)", bucket, re.IGNORECASE):
        advice = f"give only its name, {url[1]!r}"
    raise _settings_error(f"invalid bucket {bucket!r}: {advice}", "SPRAWL_S3_BUCKET")


def is_amazon_s3(host: str) -> bool:
    """Return True if ``host[:port]`` is an endpoint of Amazon S3."""
    return _match_aws(host) is not None


def _is_loopback(host: str) -> bool:
    name = urlsplit(f"//{host}").hostname or ""
    try:
        return ip_address(name).is_loopback
    except ValueError:
        return name == "localhost"


def _match_aws(host: str) -> re.Match[str] | None:
    match = _AWS_S3.fullmatch(host.lower())
    return match if match and ".elb." not in match["name"] else None


def _parse_host(endpoint: str, rest: str) -> str:
    if "@" in rest:
        raise _invalid_endpoint(
            "", "must not contain keys; set SPRAWL_S3_ACCESS_KEY and SPRAWL_S3_SECRET_KEY"
        )
    host = rest.removesuffix("/")
    if not _HOST_REGEX.fullmatch(host):
        raise _invalid_endpoint(
            endpoint, "must be http(s)://host:port or host:port, without a path"
        )
    try:
        port = urlsplit(f"//{host}").netloc.rpartition("]")[2].rpartition(":")[2]
    except ValueError as error:
        raise _invalid_endpoint(endpoint, f"has an invalid address: {error}") from error
    if ":" in host.rpartition("]")[2] and not 0 < int(port) < 65_536:
        raise _invalid_endpoint(endpoint, f"has an invalid port {port}: expected 1 to 65535")
    return host


def _resolve_aws(host: re.Match[str], region: str, fallback: str) -> tuple[str, str]:
    """Return the host and region to use for an Amazon S3 endpoint."""
    name, port = host["name"], host["port"] or ""
    if host["before"] and ".vpce." not in name:
        raise _invalid_endpoint(name, "includes a bucket name: remove it and set SPRAWL_S3_BUCKET")
    if (named := _AWS_REGION.search(host["middle"] or "")) is None:
        return name + port, region or fallback
    # minio sends requests to the configured region whatever the host says, and does not
    # understand the legacy form s3-REGION.
    region = region or named[1]
    before, _, after = name.rpartition(named[0])
    return f"{before}.{region}{after}{port}", region


def _folder_location(rest: str, bucket: str, region: str) -> StoreLocation:
    path = unquote(rest.removeprefix("localhost"))
    if not path.startswith("/") or "\0" in path:
        raise _invalid_endpoint(f"file://{rest}", "must be file:///absolute/path")
    return StoreLocation(url=f"file://{path}", bucket=bucket, region=region, folder=path)


def _invalid_endpoint(endpoint: str, why: str) -> SettingsError:
    return _settings_error(f"endpoint {endpoint} {why}".replace("  ", " "), "MINIO_ENDPOINT")


def _settings_error(detail: str, where: str) -> SettingsError:
    return SettingsError(detail, location=where)
