"""Write audit records to the ``sprawl.audit`` logger, which ignores the node's log level.

Changes are never dropped. Denials are rate-limited, because anyone can cause them.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Final
from urllib.parse import urlsplit

import orjson

from sprawl.errors import NotAllowed, SprawlError

LOGGER: Final = "sprawl.audit"
DENIAL_WINDOW_S: Final = 10.0
DENIALS_PER_CLIENT_MAX: Final = 10
DENIALS_MAX: Final = 200

# Free-form fields, which may hold credentials or message contents.
_REDACTED_FIELDS: Final = frozenset(
    {"base64", "headers", "json", "metadata", "password", "payload", "rules", "session", "token"}
)

_log: Final = logging.getLogger(LOGGER)


def record(action: str, outcome: str, fields: Mapping[str, object]) -> None:
    """Write one record. ``fields`` must not contain secrets."""
    _log.info("audit", extra={"action": action, "outcome": outcome, **fields})


def record_denial(
    *, user: str | None, address: str, method: str, path: str, status: int, reason: str
) -> None:
    """Record a rejected request, without its query string. Call this on the event loop."""
    if _denial_limiter.admit((user, address, status)):
        fields = request_fields(user, address, method, path) | {"status": status, "reason": reason}
        record("access", "denied", fields)


def request_fields(user: str | None, address: str, method: str, path: str) -> dict[str, object]:
    """Return the fields that identify a request. ``-`` stands for an unknown user or address."""
    return {
        "user": user or "-",
        "address": address or "-",
        "method": method,
        "path": path.partition("?")[0],
    }


@contextmanager
def recording_failures(record_outcome: Callable[..., None]) -> Iterator[None]:
    """Call ``record_outcome(outcome, **fields)`` if a change fails or is interrupted."""
    try:
        yield
    except SprawlError as error:
        # Denials have their own records, and a misrouted request is retried on its leader.
        if not isinstance(error, NotAllowed) and error.code != "no_leader":
            outcome = "unknown" if error.outcome == "unknown" else "failed"
            record_outcome(outcome, status=error.status, reason=error.code)
        raise
    except BaseException:
        record_outcome("unknown", reason="interrupted")
        raise


def body_fields(body: Mapping[str, object], *, descend: bool = True) -> dict[str, object]:
    """Return a request's parameters as log fields, without secrets. ``descend`` splits objects."""
    return dict(_flatten("body", body, descend=descend))


def _flatten(
    prefix: str, fields: Mapping[str, object], *, descend: bool
) -> Iterator[tuple[str, object]]:
    """Yield one log field per value, so that truncating a long value cannot hide another."""
    for name, value in fields.items():
        key = f"{prefix}.{name}"
        if name in _REDACTED_FIELDS:
            yield key, "***"
        elif name == "url":
            yield key, _origin(str(value))
        elif isinstance(value, dict) and descend:
            yield from _flatten(key, value, descend=False)
        elif isinstance(value, str | int | float):
            yield key, value
        else:
            yield key, orjson.dumps(value).decode()


def _origin(url: str) -> str:
    """Drop the parts of a webhook URL that often hold a secret."""
    try:
        parts = urlsplit(url)
    except ValueError:
        return "***"
    return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}"


class _DenialLimiter:
    """Bounds denials per client and in total, and reports the excess at the end of each window."""

    def __init__(self) -> None:
        self._counts = Counter[object]()
        self._admitted = 0
        self._suppressed = 0
        self._loop: asyncio.AbstractEventLoop | None = None

    def admit(self, client: object) -> bool:
        if (loop := asyncio.get_running_loop()) is not self._loop:
            self._end_window()
            self._loop = loop
            loop.call_later(DENIAL_WINDOW_S, self._end_window)
        if self._admitted >= DENIALS_MAX or self._counts[client] >= DENIALS_PER_CLIENT_MAX:
            self._suppressed += 1
            return False
        self._counts[client] += 1
        self._admitted += 1
        return True

    def _end_window(self) -> None:
        if self._suppressed:
            record("access", "denied", {"suppressed": self._suppressed})
        self._counts.clear()
        self._admitted = self._suppressed = 0
        self._loop = None


_denial_limiter: Final = _DenialLimiter()
