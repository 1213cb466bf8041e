"""Convert error responses (RFC 9457 or the legacy API's format) to exceptions.

Every status of 400 or above becomes an exception, even if the body is a proxy's error page.
"""

from collections.abc import Mapping
from typing import Final

import msgspec

from sprawl.client.http import Response
from sprawl.errors import REGISTRY, SprawlError, error_for

_ERROR_CODE_BY_STATUS: Final[Mapping[int, str]] = {
    400: "bad_request",
    401: "unauthenticated",
    403: "forbidden",
    404: "not_found",
    405: "method_not_allowed",
    408: "request_timeout",
    409: "topic_conflict",
    410: "offset_expired",
    412: "expectation_failed",
    413: "too_large",
    415: "unsupported_media_type",
    416: "offset_out_of_range",
    422: "durability_unavailable",
    429: "too_many_requests",
    431: "head_too_large",
    501: "not_available",
    503: "unavailable",
    504: "publish_timeout",
    507: "storage_full",
}


def _error_code(members: Mapping[str, object], status: int) -> str:
    named = members.get("code")
    if isinstance(named, str) and named in REGISTRY:
        return named
    if known := _ERROR_CODE_BY_STATUS.get(status):
        return known
    return "internal_error" if status >= 500 else "bad_request"


def _parse_retry_after(value: object) -> int | None:
    """Parse ``Retry-After`` as seconds. The date form is ignored."""
    text = str(value) if isinstance(value, str | int) else ""
    return int(text) if text.isascii() and text.isdigit() else None


def error_of_members(members: Mapping[str, object], status: int) -> SprawlError:
    """Build an exception from a problem document or a failed item of a batch response."""
    detail = members.get("detail") or members.get("error") or members.get("title")
    location = members.get("location")
    return error_for(
        _error_code(members, status),
        str(detail or f"request failed with HTTP status {status}"),
        location if isinstance(location, str) else "",
        retry_after_s=_parse_retry_after(members.get("retry_after")),
        members=members,
    )


def error_of(response: Response) -> SprawlError:
    """Build the exception for a response with status 400 or above."""
    try:
        decoded = msgspec.json.decode(response.body)
    except msgspec.DecodeError:
        decoded = None
    members: dict[str, object] = decoded if isinstance(decoded, dict) else {}
    if "retry-after" in response.headers:
        members["retry_after"] = response.headers["retry-after"]
    return error_of_members({"status": response.status, **members}, response.status)
