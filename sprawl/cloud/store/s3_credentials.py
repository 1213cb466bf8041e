"""Fetch and refresh temporary S3 credentials with minio's providers. Worker process only.

On their own the providers have no timeout, are not thread-safe, refresh only ten seconds before
expiry, and quote the web identity token in their errors. This module covers those gaps.
"""

import logging
import re
import threading
from collections.abc import Callable
from datetime import UTC
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit
from xml.etree.ElementTree import ParseError

import urllib3
from minio.credentials.credentials import Credentials
from minio.credentials.providers import IamAwsProvider, Provider, WebIdentityProvider
from urllib3.exceptions import HTTPError
from urllib3.response import BaseHTTPResponse, HTTPResponse

from sprawl.cloud.store.credential_settings import Role, is_header_text
from sprawl.cloud.store.objects import Deadline
from sprawl.cloud.store.proxy import Proxy
from sprawl.cloud.store.s3_transport import VerifiedPool, is_transient
from sprawl.errors import StoreRefused, StoreUnreachable
from sprawl.limits import KIB
from sprawl.system.clock import SECOND_NS, Clock

_log: Final = logging.getLogger("sprawl.log.cloud")
_REFRESH_AHEAD_NS: Final = 300 * SECOND_NS
_REFRESH_RETRY_NS: Final = 30 * SECOND_NS
_TIMEOUT_S: Final = 3.0
_RESPONSE_BYTES_MAX: Final = 256 * KIB
_ERROR_CODE: Final = re.compile(rb"<Code>([A-Za-z]{1,64})</Code>")


class RoleProvider(Provider):
    """Caches a role's credentials. ``deadline`` returns the deadline of the calling thread."""

    def __init__(
        self, role: Role, clock: Clock, deadline: Callable[[], Deadline], proxy: Proxy | None = None
    ) -> None:
        # A metadata service is local to the host: a proxy would reach its own.
        self._proxy = proxy if role.token_file else None
        self._role = role
        self._clock = clock
        self._deadline = deadline
        self._lock = threading.Lock()
        self._credentials: Credentials | None = None
        self._refresh_at_ns = self._expiry_ns = 0

    @property
    def secrets(self) -> tuple[str, ...]:
        """The values to redact from error messages."""
        if (current := self._credentials) is None:
            return ()
        return current.session_token or "", current.secret_key, current.access_key

    def invalidate(self) -> None:
        """Fetch new credentials before the next request."""
        self._refresh_at_ns = 0

    def retrieve(self) -> Credentials:
        """Return credentials. Raise StoreUnreachable if a retry may help, else StoreRefused."""
        if not self._lock.acquire(timeout=self._deadline().left_s):
            raise StoreUnreachable(_failure_message(self._role, "timed out"))
        try:
            if self._credentials is None or self._clock.now_ns() >= self._refresh_at_ns:
                self._credentials = self._refresh()
            return self._credentials
        finally:
            self._lock.release()

    def _refresh(self) -> Credentials:
        try:
            credentials, self._expiry_ns = self._fetch()
        except (StoreRefused, StoreUnreachable) as error:
            if self._credentials is None or self._clock.now_ns() >= self._expiry_ns:
                raise
            _log.warning("%s; using the current credentials until they expire", error.detail)
            credentials = self._credentials
        retry_ns = min(self._clock.now_ns() + _REFRESH_RETRY_NS, self._expiry_ns)
        self._refresh_at_ns = max(self._expiry_ns - _REFRESH_AHEAD_NS, retry_ns)
        return credentials

    def _fetch(self) -> tuple[Credentials, int]:
        invalid = StoreRefused(
            _failure_message(self._role, "the response has no valid credentials")
        )
        try:
            with _CredentialsHttpPool(self._role, self._deadline(), self._proxy) as pool:
                fresh = self._new_provider(pool).retrieve()
            is_valid = is_header_text(fresh.access_key + (fresh.session_token or ""))
        except OSError as error:
            reason = f"cannot read {error.filename}: {error.strerror}"
            raise StoreRefused(_failure_message(self._role, reason)) from None
        except ValueError, LookupError, TypeError, AttributeError, ParseError:
            # These errors may quote the response.
            raise invalid from None
        if not is_valid or fresh.expiration is None:
            raise invalid
        return fresh, int(fresh.expiration.replace(tzinfo=UTC).timestamp()) * SECOND_NS

    def _new_provider(self, pool: urllib3.PoolManager) -> Provider:
        role = self._role
        if not role.token_file:
            return IamAwsProvider(custom_endpoint=role.endpoint, http_client=pool)
        # Kubernetes rotates the file, so it is read for every refresh.
        token = Path(role.token_file).read_text(encoding="utf-8-sig").strip()
        return WebIdentityProvider(
            jwt_provider_func=lambda: {"access_token": token},
            sts_endpoint=role.endpoint,
            role_arn=role.arn,
            role_session_name=role.session_name,
            http_client=pool,
        )


class _CredentialsHttpPool(VerifiedPool):
    """Sends a provider's requests within a deadline, and only to the configured endpoint."""

    def __init__(self, role: Role, deadline: Deadline, proxy: Proxy | None) -> None:
        super().__init__(proxy, retries=False)
        self._role = role
        self._deadline = deadline

    def urlopen(  # type: ignore[override] # the providers pass only these arguments
        self, method: str, url: str, *, body: str | None = None, headers: Any = None
    ) -> BaseHTTPResponse:
        """Return a successful response, or raise StoreRefused or StoreUnreachable."""
        if urlsplit(url)[:2] != urlsplit(self._role.endpoint)[:2]:
            reason = "AWS_CONTAINER_CREDENTIALS_FULL_URI names a different endpoint"
            raise StoreRefused(_failure_message(self._role, reason))
        if method == "POST":
            # The query string holds the web identity token, and URLs get logged.
            url, _, body = url.partition("?")
            headers = {"Content-Type": "application/x-www-form-urlencoded"}
        try:
            with super().urlopen(
                method,
                url,
                body=body,
                headers={name: value.strip() for name, value in (headers or {}).items()},
                redirect=False,
                preload_content=False,
                timeout=self._next_request_timeout_s(),
            ) as response:
                data = self._read(response)
        except HTTPError as error:
            raise StoreUnreachable(
                _failure_message(self._role, str(error).rpartition(": ")[2])
            ) from None
        status = response.status
        if status == 200:
            return HTTPResponse(body=data, status=status)
        code = match[1].decode() if (match := _ERROR_CODE.search(data)) else ""
        detail = _failure_message(self._role, f"HTTP {status} {code}".rstrip())
        if is_transient(status, code):
            raise StoreUnreachable(detail)
        raise StoreRefused(detail)

    def _next_request_timeout_s(self) -> float:
        if (left_s := self._deadline.left_s) == 0:
            raise StoreUnreachable(_failure_message(self._role, "timed out"))
        return min(_TIMEOUT_S, left_s)

    def _read(self, response: BaseHTTPResponse) -> bytes:
        data = b""
        while self._next_request_timeout_s() and (chunk := response.read1(_RESPONSE_BYTES_MAX)):
            data += chunk
            if len(data) > _RESPONSE_BYTES_MAX:
                raise StoreRefused(_failure_message(self._role, "the response is too large"))
        return data


def _failure_message(role: Role, reason: str) -> str:
    # The path of a container's credentials URL is a secret.
    return f"cannot get S3 credentials from {urlsplit(role.endpoint).netloc}: {reason}"
