"""Refusals as answers: RFC 9457 under ``/v1``, the original's error_format on its routes.

In: a ``SprawlError`` and where it happened. Out: a response. Invariants: status, code, retryable
and outcome are those of the registry; 429 and 503 carry ``Retry-After``; 405 carries ``Allow``.
"""

from typing import Literal

import orjson
from starlette.responses import Response

from sprawl.errors import InternalError, SprawlError, Timeout, Unavailable

ErrorFormat = Literal["problem", "legacy", "legacy-error-first", "legacy-success-first"]
"""Who is answered: a v1 client, or one of the original (with its ``success`` member second or
first)."""


def refusal(
    error: SprawlError,
    error_format: ErrorFormat,
    *,
    instance: str,
    request_id: str,
    allow: str | None = None,
) -> Response:
    """The answer that tells a client why it was refused."""
    if not error.status:
        error = _told(error)
    headers: dict[str, str] = {}
    if allow is not None:
        headers["Allow"] = allow
    retry_after_s = error.retry_after_s
    if retry_after_s is None and error.status in (429, 503):
        retry_after_s = 1
    if retry_after_s is not None:
        headers["Retry-After"] = str(retry_after_s)
    if error_format == "problem":
        members = _problem(error, instance, request_id)
        media_type = "application/problem+json"
    else:
        members = _original(error, error_format, retry_after_s)
        media_type = "application/json"
    body = orjson.dumps(members, default=str) + b"\n"
    return Response(body, error.status, headers, media_type)


def _told(error: SprawlError) -> SprawlError:
    """What a client is told of an error that is met below the edges, and has no status."""
    if isinstance(error, Timeout):
        return Timeout(error.detail, code="publish_timeout")
    if error.outcome == "unknown":
        return InternalError(error.detail)
    return Unavailable(error.detail)


def _problem(error: SprawlError, instance: str, request_id: str) -> dict[str, object]:
    members: dict[str, object] = {}
    for name, value in error.problem.items():
        members[name] = value
        if name == "detail":
            members["instance"] = instance
    members["request_id"] = request_id
    return members


def _original(
    error: SprawlError, error_format: ErrorFormat, retry_after_s: int | None
) -> dict[str, object]:
    members: dict[str, object] = {}
    if error_format == "legacy-success-first":
        members["success"] = False
    members["error"] = error.detail
    if error_format == "legacy-error-first":
        members["success"] = False
    members |= {
        "code": error.code,
        "status": error.status,
        "retryable": error.retryable,
        "outcome": error.outcome,
    }
    if retry_after_s is not None:
        members["retry_after"] = str(retry_after_s)
    return members | dict(error.members)
