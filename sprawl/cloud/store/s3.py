"""The S3 object store. It imports minio, so a node loads it only in the worker process.

- Transient failures (connection errors, malformed responses, and those that ``is_transient`` lists)
  are retried with jittered backoff until the deadline.
- Every network wait is bounded by ``STORE_IDLE_TIMEOUT_S`` and the deadline.
- ``put`` reads an object back if its ETag is not the MD5 of the body.
- A large object is uploaded with a CRC-32C and not read back, once the server has rejected a wrong
  one. Some servers ignore that header or store it unchecked, and others reject it.
- Every connection returns to the pool, and credentials never appear in errors or logs.
"""

import contextlib
import email.utils
import hashlib
import http.client
import io
import logging
import random
import re
import time
from collections.abc import Callable, Iterator
from functools import partial
from http import HTTPStatus
from itertools import islice
from typing import Any, Final
from urllib.parse import unquote
from xml.etree.ElementTree import ParseError

from minio.datatypes import Object
from minio.error import InvalidResponseError, MinioException, S3Error, ServerError
from urllib3.exceptions import HTTPError, MaxRetryError, NewConnectionError, ProxyError, SSLError
from urllib3.response import BaseHTTPResponse

from sprawl import _native
from sprawl.cloud.store.layout import ROOT_PREFIX
from sprawl.cloud.store.location import StoreLocation
from sprawl.cloud.store.objects import (
    Bytes,
    Deadline,
    ObjectInfo,
    Upload,
    is_concatenation,
    require_key,
    require_size,
)
from sprawl.cloud.store.rules import ARCHIVE_CLASSES, BucketRule, parse_lifecycle, parse_object_lock
from sprawl.cloud.store.s3_client import (
    CRC32C_HEADER,
    SUCCESS_STATUSES,
    Attempt,
    BadResponse,
    BandwidthLimiter,
    DeadlineExceeded,
    S3Client,
    S3Pool,
    encode_crc32c,
    read_body,
    read_chunks,
    releasing_connection,
)
from sprawl.cloud.store.s3_credentials import RoleProvider
from sprawl.cloud.store.s3_transport import is_transient
from sprawl.errors import (
    ObjectArchived,
    ObjectDamaged,
    ObjectExists,
    ObjectNotFound,
    SprawlError,
    StorageFull,
    StoreRefused,
    StoreUnreachable,
)
from sprawl.limits import (
    MIB,
    OBJECT_BYTES_MAX,
    OBJECTS_PAGE_MAX,
    STORE_RETRY_S_MAX,
    STORE_RETRY_S_MIN,
)
from sprawl.system.clock import SECOND_NS, Clock, backoff
from sprawl.worker.pacing import native_yield_point

_log: Final = logging.getLogger("sprawl.log.cloud")
_BAD_CREDENTIALS_CODES: Final = frozenset(
    {"InvalidAccessKeyId", "SignatureDoesNotMatch", "InvalidToken", "InvalidTokenId"}
)
_EXPIRED_CODES: Final = frozenset({"ExpiredToken", "TokenRefreshRequired"})
_REGION_CODES: Final = frozenset(
    {"PermanentRedirect", "AuthorizationHeaderMalformed", "IllegalLocationConstraintException"}
)
_ABSENT_CODES: Final = frozenset({"NoSuchKey", "NoSuchObject", "NotFound"})
_ARCHIVED_CODES: Final = frozenset({"InvalidObjectState", "ObjectNotInActiveTierError"})
_EXPIRATION_HEADER: Final = re.compile(r'expiry-date="[^"]*", *rule-id="([^"]*)"')
_FULL_CODES: Final = frozenset({"XMinioStorageFull", "InsufficientStorage", "QuotaExceeded"})
# OpenSSL's messages for a non-TLS response (before and since 3.2) and a rejected certificate.
_PERMANENT_TLS_ERRORS: Final = (
    "wrong version number",
    "record layer failure",
    "certificate verify failed",
)
_IF_ABSENT: Final = ("If-None-Match", "*")
_PART_BYTES: Final = max(OBJECT_BYTES_MAX, 5 * MIB)
_MESSAGE_CHARS_MAX: Final = 200
# A smaller object costs little to hash, and reading it back takes one request, like a HEAD.
_CRC32C_BYTES_MIN: Final = MIB
_CHECKSUM_MISMATCH_CODES: Final = frozenset({"BadDigest", "XAmzContentChecksumMismatch"})


class S3Store:
    """Implements ``Store`` for S3. Thread-safe; all threads share ``upload_bytes_per_s``."""

    def __init__(
        self,
        place: StoreLocation,
        *,
        clock: Clock,
        rng: random.Random,
        upload_bytes_per_s: int = 0,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        self._display_name = f"{place.url}/{place.bucket}"
        if place.proxy:
            self._display_name += f" (through the proxy {place.proxy.url})"
        self._location = place
        self._bucket = place.bucket
        self._clock = clock
        self._rng = rng
        self._sleep = sleep
        self._attempt = Attempt()
        self._pool = S3Pool(
            self._attempt, BandwidthLimiter(upload_bytes_per_s, clock, sleep), place.proxy
        )
        # Whether the server verifies a CRC-32C. None until that has been tested.
        self._verifies_crc32c: bool | None = None
        self._has_large_objects = False
        self._role_provider: RoleProvider | None = None
        if place.role:
            self._role_provider = RoleProvider(
                place.role, clock, lambda: self._attempt.deadline, place.proxy
            )
        try:
            self._client = S3Client(
                endpoint=place.host,
                access_key=place.access_key,
                secret_key=place.secret_key,
                session_token=place.session_token,
                credentials=self._role_provider,
                region=place.region,
                secure=place.is_secure,
                http_client=self._pool,
            )
        except ValueError as error:
            raise StoreRefused(f"unsupported S3 endpoint {place.url}: {error}") from error

    def prepare(self, deadline: Deadline, *, may_create: bool = True) -> None:
        """Check access by listing Sprawl's prefix. With ``may_create``, create a missing bucket.

        A refused connection is not retried, because startup waits for this call and can continue
        without the store.
        """

        def check_bucket() -> None:
            try:
                next(self._client.list_objects(bucket_name=self._bucket, prefix=ROOT_PREFIX), None)
            except S3Error as error:
                if error.code != "NoSuchBucket":
                    raise
                if not may_create:
                    detail = f"the object store {self._display_name} has no bucket {self._bucket}"
                    raise ObjectNotFound(detail) from error
                try:
                    self._client.make_bucket(
                        bucket_name=self._bucket, location=self._location.region
                    )
                except S3Error as rejection:
                    if rejection.code == "AccessDenied":
                        raise StoreRefused(
                            f"the object store {self._display_name} does not allow these keys to create "
                            "the bucket, which does not exist: create it or check SPRAWL_S3_BUCKET"
                        ) from rejection
                    # Another node may have created it concurrently.
                    if rejection.code != "BucketAlreadyOwnedByYou":
                        raise

        self._call("use the bucket", deadline, check_bucket, needs_listener=True)

    def check_creatable(self, deadline: Deadline) -> None:
        """Create the bucket if it is missing, which is the only way to test that permission."""
        self.prepare(deadline)

    def put(
        self, key: str, data: Bytes, deadline: Deadline, *, create_only: bool = False
    ) -> ObjectInfo:
        """Upload an object in one request, and read it back if the ETag is not its MD5."""
        require_key(key)
        require_size(key, data)
        tries = 0

        def put() -> str:
            nonlocal tries
            tries += 1
            if create_only:
                self._require_absent(key)
            return self._put_object(key, data, _IF_ABSENT if create_only else None)

        own_etag = hashlib.md5(data, usedforsecurity=False).hexdigest()
        try:
            etag = self._call(f"put {key}", deadline, put)
        except ObjectExists:
            # An earlier attempt may have succeeded and lost its response.
            if tries == 1 or self.get(key, deadline) != data:
                raise
            return self.head(key, deadline)
        if etag != own_etag and self.get(key, deadline) != data:
            raise ObjectDamaged(
                f"the object store {self._display_name} acknowledged {key} with ETag {etag!r} "
                "but stored different bytes"
            )
        return ObjectInfo(key, len(data), etag, self._clock.now_ns())

    def replace(self, key: str, expected: bytes, data: bytes, deadline: Deadline) -> None:
        """Overwrite an object with ``If-Match``, if it has the ``expected`` content."""
        # The ETag is read first, so that a later change fails the comparison or the put.
        etag = self.head(key, deadline).etag
        if self.get(key, deadline) == expected:
            # Ceph and DigitalOcean Spaces match only an ETag without quotes. A server that rejects
            # both forms for an unchanged object does not implement the condition.
            for condition in ("If-Match", f'"{etag}"'), ("If-Match", etag), None:
                put = partial(self._put_object, key, data, condition)
                with contextlib.suppress(ObjectExists):
                    self._call(f"put {key}", deadline, put)
                    break
                if self.head(key, deadline).etag != etag:
                    break
        # A retry fails if the first attempt has succeeded, so the content decides.
        if self.get(key, deadline) != data:
            raise ObjectExists(f"object {key} at {self._display_name} has changed")

    def put_unverified(self, key: str, data: Bytes, deadline: Deadline) -> int | None:
        """Upload an object in one request. Return its CRC-32C if the server has verified that."""
        require_key(key)
        require_size(key, data)
        put = partial(self._client.put_buffer, self._bucket, key, data)
        if len(data) >= _CRC32C_BYTES_MIN:
            self._has_large_objects = True
            if self._verifies_crc32c:
                crc32c = _crc32c(data)
                try:
                    self._call(f"put {key}", deadline, partial(put, crc32c))
                except SprawlError:
                    # The server or the bucket's policy may have changed.
                    self._verifies_crc32c = None
                    raise
                return crc32c
        elif self._has_large_objects and self._verifies_crc32c is None:
            # A server that rejects a large body early may reset the connection instead.
            verifies_crc32c = self._test_crc32c(key, data, deadline)
            # The test is inconclusive if the server rejects every upload.
            self._call(f"put {key}", deadline, put)
            self._verifies_crc32c = verifies_crc32c
            return None
        self._call(f"put {key}", deadline, put)
        return None

    def _test_crc32c(self, key: str, data: Bytes, deadline: Deadline) -> bool | None:
        """Return whether the server rejects ``data`` with a wrong CRC-32C, but not with its own.

        Nothing is retried, because some servers report a mismatch as an internal error. After
        any other transient failure the result is None, so the next small object repeats the test.
        """

        def is_accepted(crc32c: int) -> bool:
            try:
                self._client.put_buffer(self._bucket, key, data, crc32c)
            except S3Error as error:
                if error.code in _CHECKSUM_MISMATCH_CODES:
                    return False
                raise
            return True

        crc32c = _crc32c(data)
        try:
            return self._call(
                f"put {key}",
                deadline,
                lambda: not is_accepted(crc32c ^ 1) and is_accepted(crc32c),
                retries=False,
            )
        except StoreUnreachable:
            return False if self._attempt.status == 500 else None
        except SprawlError:
            return False

    def has_content(
        self, key: str, data: Bytes, deadline: Deadline, *, crc32c: int | None = None
    ) -> bool:
        """Return whether an object equals ``data``. Download it unless its metadata proves that."""
        require_key(key)
        if crc32c is not None:
            stat = partial(self._stat, key, {"x-amz-checksum-mode": "ENABLED"})
            found = self._call(f"head {key}", deadline, stat)
            stored = (found.metadata or {}).get(CRC32C_HEADER)
            if (found.size, stored) == (len(data), encode_crc32c(crc32c)):
                return True

        def compare() -> bool:
            try:
                response = self._client.get_object(bucket_name=self._bucket, object_name=key)
            except S3Error as error:
                self._raise_if_denied_key_is_missing(key, error)
                raise
            with releasing_connection(response):
                return is_concatenation(read_chunks(response, deadline, OBJECT_BYTES_MAX), data)

        return self._call(f"get {key}", deadline, compare)

    def clone(self, key: str, target: str, deadline: Deadline) -> None:
        """Copy an object on the server."""
        require_key(key)
        require_key(target)
        self._call(
            f"copy {key}", deadline, partial(self._client.copy_key, self._bucket, key, target)
        )

    def keeps_versions(self, key: str, deadline: Deadline) -> bool:
        """Return whether versioning is enabled or suspended.

        Without access to that setting, return whether the object ``key`` has a version id.
        """
        read_setting = partial(self._client.get_bucket_versioning, bucket_name=self._bucket)
        try:
            return bool(self._call("get its versioning state", deadline, read_setting).status)
        except StoreRefused:
            found = self._call(f"head {key}", deadline, partial(self._stat, key))
            return found.version_id not in (None, "null")

    def read_rules(self, key: str, deadline: Deadline) -> list[BucketRule]:
        """Return the bucket's lifecycle rules and default retention.

        Without access to the lifecycle rules, return the one that will expire the object ``key``.
        """

        def read(name: str, parse: Callable[[bytes], Iterator[BucketRule]]) -> list[BucketRule]:
            return self._call(
                f"get its {name} configuration",
                deadline,
                lambda: list(parse(self._client.read_setting(self._bucket, name))),
            )

        rules: list[BucketRule] = []
        # A bucket without such a configuration also responds with an error.
        with contextlib.suppress(StoreRefused, ObjectNotFound):
            rules += read("object-lock", parse_object_lock)
        try:
            rules += read("lifecycle", parse_lifecycle)
        except StoreRefused, ObjectNotFound:
            headers = self._call(f"head {key}", deadline, partial(self._stat, key)).metadata or {}
            if found := _EXPIRATION_HEADER.search(headers.get("x-amz-expiration", "")):
                rules.append(BucketRule("expire", "by age", unquote(found[1])))
        return rules

    def supports_conditional_put(self, key: str, deadline: Deadline) -> bool:
        """Return whether the server rejects a conditional put of an existing object."""
        require_key(key)

        def put() -> str:
            return self._put_object(key, b"", _IF_ABSENT)

        try:
            # The first put may create the object.
            for _ in range(2):
                self._call(f"put {key}", deadline, put)
        except ObjectExists:
            return True
        return False

    def get(
        self, key: str, deadline: Deadline, *, start: int = 0, length: int | None = None
    ) -> bytes:
        """Read a byte range of an object, rejecting a response with the wrong range or length."""
        require_key(key)
        assert start >= 0
        if length == 0:
            return b""

        def get() -> bytes:
            try:
                response = self._client.get_object(
                    bucket_name=self._bucket, object_name=key, offset=start, length=length or 0
                )
            except S3Error as error:
                if error.code == "InvalidRange":
                    return b""
                self._raise_if_denied_key_is_missing(key, error)
                raise
            with releasing_connection(response):
                _require_range(response, start, length)
                bytes_max = OBJECT_BYTES_MAX if length is None else length
                return read_body(response, deadline, bytes_max)

        return self._call(f"get {key}", deadline, get)

    def head(self, key: str, deadline: Deadline) -> ObjectInfo:
        """Return an object's metadata."""
        require_key(key)

        def head() -> ObjectInfo:
            found = self._stat(key)
            modified_ns = (
                int(found.last_modified.timestamp() * SECOND_NS) if found.last_modified else 0
            )
            return ObjectInfo(key, found.size or 0, found.etag or "", modified_ns)

        return self._call(f"head {key}", deadline, head)

    def page(
        self, prefix: str, deadline: Deadline, *, after: str = "", limit: int = OBJECTS_PAGE_MAX
    ) -> list[ObjectInfo]:
        """List up to ``limit`` objects under ``prefix`` with keys after ``after``, in key order."""
        assert 0 < limit <= OBJECTS_PAGE_MAX

        def list_page() -> list[ObjectInfo]:
            found = self._client.list_objects(
                bucket_name=self._bucket,
                prefix=prefix or None,
                recursive=True,
                start_after=after or None,
            )
            return [
                ObjectInfo(
                    entry.object_name or "",
                    entry.size or 0,
                    (entry.etag or "").strip('"'),
                    int(entry.last_modified.timestamp() * SECOND_NS) if entry.last_modified else 0,
                    is_archived=entry.storage_class in ARCHIVE_CLASSES,
                )
                for entry in islice(found, limit)
            ]

        return self._call(f"list {prefix}", deadline, list_page)

    def delete(self, key: str, deadline: Deadline) -> None:
        """Delete an object if it exists."""
        require_key(key)

        def delete() -> None:
            self._client.remove_object(bucket_name=self._bucket, object_name=key)

        with contextlib.suppress(ObjectNotFound):
            self._call(f"delete {key}", deadline, delete)

    def uploads(self, prefix: str, deadline: Deadline) -> list[Upload]:
        """Return no uploads: each object is a single PUT, which leaves nothing on failure."""
        del prefix, deadline
        return []

    def abort(self, upload: Upload, deadline: Deadline) -> None:
        """Do nothing: a multipart upload in the bucket belongs to another program."""

    def close(self) -> None:
        """Close all connections."""
        self._pool.clear()

    def _put_object(self, key: str, data: Bytes, condition: tuple[str, str] | None) -> str:
        """Send a put and return its ETag. Omit the condition if the server does not implement it."""
        self._attempt.condition = condition
        try:
            response = self._client.put_object(
                bucket_name=self._bucket,
                object_name=key,
                data=io.BytesIO(data),
                length=len(data),
                part_size=_PART_BYTES,
            )
        except MinioException:
            if not condition or self._attempt.status != HTTPStatus.NOT_IMPLEMENTED:
                raise
            return self._put_object(key, data, None)
        finally:
            self._attempt.condition = None
        return response.etag or ""

    def _stat(self, key: str, headers: Any = None) -> Object:
        try:
            return self._client.stat_object(
                bucket_name=self._bucket, object_name=key, extra_headers=headers
            )
        except S3Error as error:
            self._raise_if_denied_key_is_missing(key, error)
            raise

    def _raise_if_denied_key_is_missing(self, key: str, error: S3Error) -> None:
        """Raise ObjectNotFound if a 403 stands for a missing key.

        S3 can respond with 403 instead of 404 to a caller that may not list the whole bucket.
        """
        if error.code == "AccessDenied":
            listed = self._client.list_objects(bucket_name=self._bucket, prefix=key, recursive=True)
            first = next(listed, None)
            if first is None or first.object_name != key:
                raise ObjectNotFound(
                    f"object {key} does not exist at {self._display_name}"
                ) from error

    def _require_absent(self, key: str) -> None:
        """Raise ObjectExists if the key exists, before the body is sent.

        A server that rejects a put early may reset the connection, which loses its response.
        """
        try:
            self._stat(key)
        except ObjectNotFound:
            return
        except S3Error as error:
            if error.code in _ABSENT_CODES:
                return
            raise
        raise ObjectExists(f"object {key} already exists at {self._display_name}")

    def _call[T](
        self,
        what: str,
        deadline: Deadline,
        attempt: Callable[[], T],
        *,
        needs_listener: bool = False,
        retries: bool = True,
    ) -> T:
        """Retry ``attempt`` until it succeeds, fails permanently or reaches the deadline.

        With ``needs_listener``, a refused connection, a DNS failure, a non-TLS response and an
        invalid certificate also count as permanent. Without ``retries``, every failure does.

        ``what`` names the operation in error messages.
        """
        pauses_s = backoff(STORE_RETRY_S_MIN, STORE_RETRY_S_MAX)
        why: SprawlError | None = None
        while True:
            if deadline.has_passed:
                raise why or StoreUnreachable(
                    f"the object store {self._display_name} cannot {what}: deadline exceeded"
                )
            self._attempt.deadline, self._attempt.status = deadline, 0
            try:
                return attempt()
            except (MinioException, HTTPError, http.client.HTTPException, OSError) as error:
                why, is_retryable = self._translate_error(what, error)
                if not is_retryable or (needs_listener and _has_no_listener(error)):
                    raise why from error
                why.__cause__ = error
            except (ParseError, ValueError) as error:
                # minio cannot parse the response, which may come from a proxy.
                if not self._attempt.status:
                    raise
                why, is_retryable = self._translate_status(what)
                if not is_retryable:
                    raise why from error
            except StoreUnreachable as error:
                why = error  # from the credentials endpoint or the CA file
            except BadResponse as error:
                why = ObjectDamaged(f"the object store {self._display_name} cannot {what}: {error}")
            except DeadlineExceeded:
                raise why or StoreUnreachable(
                    f"the object store {self._display_name} took too long to {what}"
                ) from None
            if not retries:
                raise why
            _log.debug("retrying: %s", why.detail)
            self._sleep(min(deadline.left_s, next(pauses_s) * self._rng.uniform(0.5, 1)))

    def _translate_error(self, what: str, error: Exception) -> tuple[SprawlError, bool]:
        """Translate a client exception into a SprawlError and whether it is retryable."""
        here = f"the object store {self._display_name}"
        if isinstance(error, S3Error):
            return self._signing_error(here, error) or self._translate_s3_error(what, here, error)
        if isinstance(error, InvalidResponseError | ServerError):
            return self._translate_status(what)
        how = " over https" if isinstance(error, SSLError) else ""
        return StoreUnreachable(f"{here} cannot be reached{how}: {self._root_cause(error)}"), True

    def _translate_status(self, what: str) -> tuple[SprawlError, bool]:
        """Translate a response that has no valid S3 document, like ``_translate_error``."""
        here, status = f"the object store {self._display_name}", self._attempt.status
        if status in SUCCESS_STATUSES:
            return StoreUnreachable(f"{here} cannot {what}: the response is malformed"), True
        if status == 412:
            return ObjectExists(f"{here} cannot {what}: it exists"), False
        if status == 404:
            return ObjectNotFound(f"{here} cannot {what}: not found"), False
        if status == 507:
            return StorageFull(f"{here} cannot {what}: it is full"), False
        detail = f"{here} cannot {what}: HTTP {status} without an error code"
        if is_transient(status):
            return StoreUnreachable(detail), True
        return StoreRefused(detail), False

    def _signing_error(self, here: str, error: S3Error) -> tuple[SprawlError, bool] | None:
        """Translate a credentials or region error into (error, is retryable); None for others.

        ``here`` names the store in the message.
        """
        code = error.code
        if code in _REGION_CODES:
            actual = error.response.headers.get("x-amz-bucket-region")
            reason = f"the bucket is in {actual}" if actual else error.message or code
            detail = f"rejected region {self._location.region} ({self._redact_secrets(reason)}): set SPRAWL_S3_REGION"
        elif code not in _BAD_CREDENTIALS_CODES | _EXPIRED_CODES:
            return None
        elif self._role_provider:
            self._role_provider.invalidate()
            detail = f"rejected the role's credentials ({code})"
        elif code in _EXPIRED_CODES:
            detail = "rejected the expired session token: restart with a new one, or use a role"
        else:
            detail = (
                f"does not accept the keys ({code}): check SPRAWL_S3_ACCESS_KEY and "
                "SPRAWL_S3_SECRET_KEY, or their MINIO_* aliases"
            )
            detail += ", and the session token" if self._location.session_token else ""
        return StoreRefused(f"{here} {detail}"), bool(
            self._role_provider
        ) and code in _EXPIRED_CODES

    def _translate_s3_error(self, what: str, here: str, error: S3Error) -> tuple[SprawlError, bool]:
        code = error.code or ""
        status = error.response.status
        if code in _ABSENT_CODES:
            return ObjectNotFound(f"{here} cannot {what}: not found"), False
        if code == "PreconditionFailed" or status == 412:
            return ObjectExists(f"{here} cannot {what}: it exists"), False
        if code == "NoSuchBucket":
            return StoreRefused(f"{here} is gone: it has no bucket {self._bucket}"), False
        if code in ("AccessDenied", "AllAccessDisabled"):
            return StoreRefused(f"{here} does not allow these keys to {what}"), False
        if code in _ARCHIVED_CODES:
            detail = f"{here} cannot {what}: the object is archived ({code}); restore it first"
            return ObjectArchived(detail), False
        if code == "RequestTimeTooSkewed":
            return StoreRefused(
                f"{here} reports clock skew: {self._describe_clock_skew(error)}"
            ), False
        reason = self._redact_secrets(f"{code or f'HTTP {status}'} {error.message or ''}")
        detail = f"{here} cannot {what}: {reason}"
        if code in _FULL_CODES or status == 507:
            return StorageFull(detail), False
        if is_transient(status, code):
            return StoreUnreachable(detail), True
        if status == 400 and "content-md5" in reason.lower() and not self._attempt.had_md5:
            self._client.requires_md5 = True
            return StoreRefused(detail), True
        return StoreRefused(detail), False

    def _describe_clock_skew(self, error: S3Error) -> str:
        date = error.response.headers.get("Date", "")
        try:
            there_s = email.utils.parsedate_to_datetime(date).timestamp()
        except ValueError:
            return "synchronize the clocks"
        behind_s = there_s - self._clock.now_ns() / SECOND_NS
        side = "behind" if behind_s > 0 else "ahead"
        return f"the local clock is {abs(behind_s):.0f} s {side}; synchronize the clocks"

    def _root_cause(self, error: Exception) -> str:
        """Return the root cause of an error as one line, with secrets removed."""
        reason: BaseException | None = error
        if isinstance(error, MaxRetryError) and error.reason:
            reason = error.reason
        if isinstance(reason, ProxyError):
            reason = reason.original_error
        text = str(reason).rpartition(": ")[2]
        if isinstance(reason, SSLError):
            # Strip OpenSSL's bracketed error code.
            text = text.rpartition("] ")[2]
        return self._redact_secrets(text or type(reason).__name__)

    def _redact_secrets(self, text: str) -> str:
        static = self._location.session_token, self._location.secret_key, self._location.access_key
        for secret in self._role_provider.secrets if self._role_provider else static:
            text = text.replace(secret, "***") if secret else text
        return " ".join(text.split())[:_MESSAGE_CHARS_MAX]


def _crc32c(data: Bytes) -> int:
    return _native.crc32c(memoryview(data).toreadonly(), native_yield_point())


def _has_no_listener(error: Exception) -> bool:
    """Return whether the endpoint has no usable server. An interrupted handshake does not count."""
    if isinstance(error, SSLError):
        return any(text in str(error) for text in _PERMANENT_TLS_ERRORS)
    return isinstance(error, NewConnectionError | ProxyError)


def _require_range(response: BaseHTTPResponse, start: int, length: int | None) -> None:
    """Reject a response that does not begin at the requested offset."""
    if start == 0 and length is None:
        return
    content_range = response.headers.get("Content-Range", "")
    if response.status != 206 or not content_range.startswith(f"bytes {start}-"):
        raise BadResponse(
            f"requested bytes from {start}, got status {response.status} {content_range!r}"
        )
