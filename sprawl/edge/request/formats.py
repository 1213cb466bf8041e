"""Format times, durations, payloads and JSON bodies for responses."""

from base64 import b64encode
from time import gmtime
from typing import Any, TypedDict

import orjson
from starlette.responses import Response


class _JsonResponse(Response):
    """Sets the attributes directly, because the general constructor is a tenth of a small request."""

    background = None

    def __init__(self, body: bytes, status: int) -> None:
        self.body, self.status_code = body, status
        self.raw_headers = [
            (b"content-length", b"%d" % len(body)),
            (b"content-type", b"application/json"),
        ]


def json_response(document: object, status: int = 200) -> Response:
    """Return a response with compact JSON and a trailing newline."""
    return _JsonResponse(orjson.dumps(document, option=orjson.OPT_APPEND_NEWLINE), status)


def rfc3339(ns: int) -> str:
    """Format nanoseconds since the epoch as ``2026-01-01T00:00:00.000Z``."""
    seconds, rest = divmod(ns, 1_000_000_000)
    return "%04d-%02d-%02dT%02d:%02d:%02d.%03dZ" % (*gmtime(seconds)[:6], rest // 1_000_000)  # noqa: UP031 # faster


def rfc3339_or_none(ns: int | None) -> str | None:
    """Format a time like ``rfc3339``, passing None through."""
    return None if ns is None else rfc3339(ns)


class ProgressFields(TypedDict):
    """The last value that a running job has reported, and the time of that report."""

    progress: Any
    progress_at: str | None


def progress_fields(progress: tuple[bytes, int] | None) -> ProgressFields:
    """Format a ``JobProgress`` for ``json_response``."""
    if progress is None:
        return {"progress": None, "progress_at": None}
    return {"progress": orjson.Fragment(progress[0]), "progress_at": rfc3339(progress[1])}


def go_duration(seconds: float) -> str:
    """Format a duration as Go does, to the millisecond.

    >>> go_duration(12075.2), go_duration(0.25), go_duration(60), go_duration(0)
    ('3h21m15.2s', '250ms', '1m0s', '0s')
    """
    ms = round(seconds * 1000)
    if ms == 0:
        return "0s"
    if ms < 1000:
        return f"{ms}ms"
    minutes, ms = divmod(ms, 60_000)
    hours, minutes = divmod(minutes, 60)
    rest = f"{ms / 1000:.3f}".rstrip("0").rstrip(".") + "s"
    if hours:
        return f"{hours}h{minutes}m{rest}"
    return f"{minutes}m{rest}" if minutes else rest


def text_or_base64(payload: bytes) -> dict[str, str]:
    """Return ``{"payload": text}`` for valid UTF-8, else ``{"base64": encoded}``."""
    try:
        return {"payload": payload.decode("utf-8")}
    except UnicodeDecodeError:
        return {"base64": b64encode(payload).decode("ascii")}
