"""What the answer of an endpoint means for its message.

In: a status, the header ``Retry-After``. Out: a ``Verdict``. Source: standardwebhooks.com (deliverability), RFC 9110.
"""

from email.utils import parsedate_to_datetime
from typing import Final, Literal

from msgspec import Struct

from sprawl.limits import PUSH_RETRY_AFTER_S_MAX

_GONE: Final = 410
_NOT_NOW: Final = frozenset({429, 503})


class Verdict(Struct, frozen=True):
    """``ack``: it is done; ``nack``: it failed; ``defer``: it was not tried, so the attempt does not count.

    ``retry_after_s``: for so long the endpoint wants nothing. ``is_unwanted``: it never wants anything again.
    """

    verb: Literal["ack", "nack", "defer"]
    cause: str = ""
    retry_after_s: float | None = None
    is_unwanted: bool = False


def verdict_of(status: int, retry_after: str, now_s: float) -> Verdict:
    """The verdict of a final status; ``now_s`` since the Unix epoch."""
    if 200 <= status < 300:
        return Verdict("ack")
    if status == _GONE:
        return Verdict("defer", "answered 410: it wants no more messages", is_unwanted=True)
    cause = f"answered {status}"
    if 300 <= status < 400:
        cause += ", and redirects are not followed"
    verb: Final = "defer" if status in _NOT_NOW else "nack"
    return Verdict(verb, cause, _seconds(retry_after.strip(), now_s))


def _seconds(retry_after: str, now_s: float) -> float | None:
    """Seconds of a ``Retry-After``, bounded; None for none that can be read."""
    if retry_after.isascii() and retry_after.isdigit():
        return min(float(retry_after[:10]), PUSH_RETRY_AFTER_S_MAX)
    try:
        seconds = parsedate_to_datetime(retry_after).timestamp() - now_s
    except (ValueError, OverflowError):
        return None
    return min(max(seconds, 0.0), PUSH_RETRY_AFTER_S_MAX)
