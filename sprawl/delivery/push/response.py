"""Map a webhook's HTTP response to an ack action, following Standard Webhooks and RFC 9110."""

import re
import string
from datetime import UTC
from email.utils import parsedate_to_datetime
from typing import Final, Literal
from urllib.parse import quote

from msgspec import Struct

from sprawl.limits import PUSH_RETRY_AFTER_S_MAX

_HTTP_GONE: Final = 410
_RETRY_LATER_STATUSES: Final = frozenset({429, 503})
_LOCATION_CHARS_MAX: Final = 200
# The user and password, and the query and fragment.
_SECRET_URL_PARTS: Final = re.compile(r"(?<=//)[^/?#]*(?=@)|(?<=[?#]).+")


class PushResult(Struct, frozen=True):
    """The result of a push: ``ack``, ``nack``, or ``defer`` if the attempt does not count.

    ``retry_after_s`` is the pause that the endpoint requested. ``is_endpoint_gone`` means that it wants
    no further messages, and ``is_retry_later`` that it responded with 429 or 503. ``location`` is the
    target of a redirect. It can repeat the webhook's secret URL, so only admins may see it.
    """

    verb: Literal["ack", "nack", "defer"]
    cause: str = ""
    retry_after_s: float | None = None
    is_endpoint_gone: bool = False
    is_retry_later: bool = False
    location: str = ""

    @property
    def cause_for_admins(self) -> str:
        """The cause with the target of a redirect."""
        return f"{self.cause}; its Location is {self.location}" if self.location else self.cause


def classify_response(
    status: int, retry_after: str, now_s: float, date: str = "", location: str = ""
) -> PushResult:
    """Classify a final HTTP status with the values of its headers. ``now_s`` is Unix time."""
    if 200 <= status < 300:
        return PushResult("ack")
    if status == _HTTP_GONE:
        return PushResult("defer", "answered 410: it wants no more messages", is_endpoint_gone=True)
    cause = f"answered {status}"
    retry_after_s = _parse_retry_after(retry_after.strip(), date, now_s)
    if 300 <= status < 400:
        cause += ", and redirects are not followed"
        return PushResult("nack", cause, retry_after_s, location=_describe_location(location))
    if status in _RETRY_LATER_STATUSES:
        return PushResult("defer", cause, retry_after_s, is_retry_later=True)
    return PushResult("nack", cause, retry_after_s)


def _describe_location(location: str) -> str:
    """Return a URL as ASCII text, without its password and query."""
    shown = _SECRET_URL_PARTS.sub("...", location.strip())
    return quote(shown, safe=string.punctuation, encoding="latin-1")[:_LOCATION_CHARS_MAX]


def _parse_retry_after(retry_after: str, date: str, now_s: float) -> float | None:
    """Parse ``Retry-After`` into a capped delay. Returns None if it is missing or invalid."""
    if retry_after.isascii() and retry_after.isdigit():
        return min(float(retry_after), PUSH_RETRY_AFTER_S_MAX)
    until_s = _parse_http_date(retry_after)
    if until_s is None:
        return None
    # The endpoint's clock may differ from this node's.
    sent_s = _parse_http_date(date) or now_s
    return min(max(until_s - sent_s, 0.0), PUSH_RETRY_AFTER_S_MAX)


def _parse_http_date(text: str) -> float | None:
    """Parse an HTTP date into Unix time. The asctime format has no zone, and is in UTC."""
    try:
        parsed = parsedate_to_datetime(text)
        return parsed.replace(tzinfo=parsed.tzinfo or UTC).timestamp()
    except ValueError, OverflowError:
        return None
