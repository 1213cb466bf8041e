"""Send single requests to an S3 server, for ``S3Store``.

minio's retries ignore deadlines, and it transfers bodies in one piece. A custom pool therefore
disables those retries, streams bodies, limits upload bandwidth and adds ``If-None-Match``, which
``put_object`` cannot send and which may be unsigned. Multipart uploads are never used.
"""

import base64
import contextlib
import hashlib
import io
import threading
from collections.abc import Callable, Iterator
from typing import Any, Final, cast
from urllib.parse import quote

import urllib3
from minio import Minio
from urllib3.response import BaseHTTPResponse, HTTPResponse

from sprawl.cloud.store.objects import Bytes, Deadline
from sprawl.cloud.store.proxy import Proxy
from sprawl.cloud.store.s3_transport import VerifiedPool
from sprawl.errors import StoreRefused
from sprawl.limits import (
    STORE_CHUNK_BYTES,
    STORE_CONNECTIONS_MAX,
    STORE_IDLE_TIMEOUT_S,
    STORE_RESPONSE_BYTES_MAX,
)
from sprawl.system.clock import SECOND_NS, Clock
from sprawl.worker.pacing import yield_point

SUCCESS_STATUSES: Final = frozenset({200, 204, 206})
CRC32C_HEADER: Final = "x-amz-checksum-crc32c"
_SHA256_HEADER: Final = "x-amz-content-sha256"


class BandwidthLimiter:
    """A rate limiter shared by all threads. A ``bytes_per_s`` of 0 means unlimited."""

    def __init__(self, bytes_per_s: int, clock: Clock, sleep: Callable[[float], None]) -> None:
        self._ns_per_byte = SECOND_NS / bytes_per_s if bytes_per_s else 0.0
        self._clock = clock
        self._sleep = sleep
        self._lock = threading.Lock()
        self._next_send_at_ns = 0.0

    def take(self, byte_count: int) -> None:
        """Block until ``byte_count`` more bytes may be sent."""
        if not self._ns_per_byte:
            return
        with self._lock:
            now_ns = self._clock.monotonic_ns()
            start_ns = max(self._next_send_at_ns, now_ns)
            self._next_send_at_ns = start_ns + byte_count * self._ns_per_byte
        if start_ns > now_ns:
            self._sleep((start_ns - now_ns) / SECOND_NS)


class DeadlineExceeded(Exception):
    """The deadline passed in the middle of an attempt."""


class BadResponse(Exception):
    """A response had the wrong length or the wrong byte range."""


class Attempt(threading.local):
    """Per-thread request state shared between the store and its connection pool."""

    deadline: Deadline
    had_md5 = False
    """Whether the last request had a Content-MD5 header."""
    condition: tuple[str, str] | None = None
    """The header that makes a put conditional."""
    status = 0
    """HTTP status of the last response, or 0 if the attempt has had none."""


class S3Pool(VerifiedPool):
    """A connection pool that enforces deadlines, bandwidth and response size limits."""

    def __init__(self, attempt: Attempt, bandwidth: BandwidthLimiter, proxy: Proxy | None) -> None:
        super().__init__(
            proxy, num_pools=1, maxsize=STORE_CONNECTIONS_MAX, block=True, retries=False
        )
        self._attempt = attempt
        self._bandwidth = bandwidth

    def urlopen(  # type: ignore[override] # the client calls it by these names only
        self,
        method: str,
        url: str,
        *,
        body: Bytes | None = None,
        headers: Any = None,
        preload_content: bool = True,
        **_: object,
    ) -> BaseHTTPResponse:
        """Send one request. Buffer the response body, unless it is a successful object download."""
        deadline = self._attempt.deadline
        wait_s = min(STORE_IDLE_TIMEOUT_S, deadline.left_s)
        if wait_s == 0:
            raise DeadlineExceeded
        self._attempt.had_md5 = "Content-MD5" in (headers or {})
        if method == "PUT" and self._attempt.condition:
            name, value = self._attempt.condition
            headers[name] = value
        response = super().urlopen(
            method,
            url,
            body=self._split_into_chunks(body, deadline) if body else body,
            headers=headers,
            preload_content=False,
            decode_content=False,
            redirect=False,
            retries=False,
            timeout=urllib3.Timeout(connect=wait_s, read=wait_s),
            pool_timeout=wait_s,
        )
        self._attempt.status = response.status
        if response.status in SUCCESS_STATUSES and not preload_content:
            return response
        with releasing_connection(response):
            if method == "HEAD":
                # End the response before another thread can use or close its connection.
                response.drain_conn()
                data = b""
            else:
                data = read_body(response, deadline, STORE_RESPONSE_BYTES_MAX)
        return HTTPResponse(
            body=io.BytesIO(data),
            headers=response.headers,
            status=response.status,
            reason=response.reason,
            request_method=method,
            enforce_content_length=False,
            decode_content=False,
        )

    def _split_into_chunks(self, body: Bytes, deadline: Deadline) -> Iterator[memoryview]:
        for at in range(0, len(body), STORE_CHUNK_BYTES):
            if deadline.has_passed:
                raise DeadlineExceeded
            chunk = memoryview(body)[at : at + STORE_CHUNK_BYTES]
            self._bandwidth.take(len(chunk))
            yield_point()
            yield chunk


class S3Client(Minio):
    """A minio client that can upload a buffer without copying it.

    It also omits the empty ``delimiter=`` parameter, which some servers misread.
    """

    requires_md5 = False
    """Whether the server has rejected a put without Content-MD5, as Object Lock makes S3 do."""

    def read_setting(self, bucket: str, name: str) -> bytes:
        """Return the XML document of a bucket's subresource."""
        return self._execute("GET", bucket, query_params={name: ""}).data

    def put_buffer(self, bucket: str, key: str, data: Bytes, crc32c: int | None = None) -> None:
        """Upload an object in one request, with ``crc32c`` or else a checksum that all servers know."""
        headers: Any = {"Content-Type": "application/octet-stream"}
        if crc32c is not None:
            headers |= {CRC32C_HEADER: encode_crc32c(crc32c), _SHA256_HEADER: "UNSIGNED-PAYLOAD"}
        elif self._base_url.is_https:
            headers["Content-MD5"] = _content_md5(data)
        else:
            headers[_SHA256_HEADER] = _paced_digest("sha256", data).hex()
        self._put_object(bucket, key, cast("bytes", data), headers)

    def copy_key(self, bucket: str, key: str, target: str) -> None:
        """Copy an object on the server, in one request."""
        headers: Any = {"x-amz-copy-source": quote(f"/{bucket}/{key}")}
        # A copy can fail after the status 200 has been sent.
        if b"CopyObjectResult" not in self._execute("PUT", bucket, target, headers=headers).data:
            raise StoreRefused(f"the object store did not confirm the copy of {key}")

    def _build_headers(
        self, host: str, headers: Any = None, body: bytes | None = None, creds: Any = None
    ) -> Any:
        # Over HTTP, minio signs the body's SHA-256. Over HTTPS it sends Content-MD5 instead, which
        # buckets with Object Lock require unless there is another checksum.
        has_checksum = not {"Content-MD5", CRC32C_HEADER}.isdisjoint(headers or ())
        if self.requires_md5 and body is not None and not has_checksum:
            headers = {**(headers or {}), "Content-MD5": _content_md5(body)}
        if not (body and creds and headers and (sha256 := headers.get(_SHA256_HEADER))):
            return super()._build_headers(host, headers, body, creds)
        headers, date = super()._build_headers(host, headers, None, creds)
        return {**headers, _SHA256_HEADER: sha256, "Content-Length": str(len(body))}, date

    def _url_open(  # type: ignore[override] # the client names all but two of them
        self, method: str, region: str, **parts: Any
    ) -> BaseHTTPResponse:
        # minio has no public hook before signing. pyproject.toml caps its version for this.
        query = parts.get("query_params")
        if query and query.get("delimiter") == "":
            parts["query_params"] = {k: v for k, v in query.items() if k != "delimiter"}
        return super()._url_open(method, region, **parts)


def encode_crc32c(crc32c: int) -> str:
    """Return the value of ``CRC32C_HEADER``."""
    return base64.b64encode(crc32c.to_bytes(4)).decode()


def _content_md5(data: Bytes) -> str:
    return base64.b64encode(_paced_digest("md5", data)).decode()


def _paced_digest(algorithm: str, data: Bytes) -> bytes:
    hasher = hashlib.new(algorithm, usedforsecurity=False)
    for at in range(0, len(data), STORE_CHUNK_BYTES):
        hasher.update(memoryview(data)[at : at + STORE_CHUNK_BYTES])
        yield_point()
    return hasher.digest()


@contextlib.contextmanager
def releasing_connection(response: BaseHTTPResponse) -> Iterator[None]:
    """Release the response's connection to the pool on exit, closing it first after an error."""
    try:
        yield
    except BaseException:
        response.close()
        raise
    finally:
        response.release_conn()


def read_body(response: BaseHTTPResponse, deadline: Deadline, bytes_max: int) -> bytes:
    """Return the joined ``read_chunks``."""
    return b"".join(read_chunks(response, deadline, bytes_max))


def read_chunks(response: BaseHTTPResponse, deadline: Deadline, bytes_max: int) -> Iterator[bytes]:
    """Read a response body, enforcing the deadline, ``bytes_max`` and its Content-Length."""
    announced = response.headers.get("Content-Length", "")
    count = 0
    while True:
        if deadline.has_passed:
            raise DeadlineExceeded
        chunk = response.read1(STORE_CHUNK_BYTES, decode_content=False)
        if not chunk:
            break
        count += len(chunk)
        if count > bytes_max:
            raise BadResponse(f"the response has more than {bytes_max} bytes")
        yield chunk
    if announced.isdecimal() and int(announced) != count:
        raise BadResponse(f"the response ended after {count} of {announced} bytes")
