"""Encode the options of a publish that replaces a waiting job."""

import os
from typing import Literal

from sprawl.client._values import TextLike
from sprawl.client.durations import Seconds, to_seconds
from sprawl.client.validation import to_bytes
from sprawl.errors import invalid_parameter
from sprawl.limits import DELAY_S_MAX, IDEMPOTENCY_KEY_BYTES_MAX

OnDuplicate = Literal["keep", "replace"]
RequestHeaders = tuple[tuple[str, str], ...]


def replacement_headers(
    on_duplicate: OnDuplicate,
    max_delay_s: Seconds | None,
    request_id: TextLike | None,
    idempotency_key: TextLike | None,
) -> RequestHeaders:
    """Return the request headers of one publish. All of its attempts must send the same ones.

    Raises:
        TypeError: An argument has the wrong type.
        InvalidRequest: An argument is out of range, or needs another one.
    """
    if on_duplicate == "keep":
        if max_delay_s is not None or request_id is not None:
            raise invalid_parameter('max_delay_s and request_id need on_duplicate="replace"')
        return ()
    if on_duplicate != "replace":
        raise invalid_parameter(f'on_duplicate must be "keep" or "replace", not {on_duplicate!r}')
    if not idempotency_key:
        raise invalid_parameter('on_duplicate="replace" needs an idempotency_key, the job\'s id')
    request = os.urandom(16).hex() if request_id is None else _checked_request_id(request_id)
    headers = ("Sprawl-On-Duplicate", "replace"), ("Sprawl-Request-Id", request)
    if max_delay_s is None:
        return headers
    return *headers, ("Sprawl-Max-Delay", str(_checked_max_delay(to_seconds(max_delay_s))))


def _checked_request_id(request_id: TextLike) -> str:
    text = to_bytes(request_id, "request_id").decode("latin-1")
    if not 0 < len(text) <= IDEMPOTENCY_KEY_BYTES_MAX or not all("!" <= it <= "~" for it in text):
        raise invalid_parameter(
            f"request_id must be 1 to {IDEMPOTENCY_KEY_BYTES_MAX} printable ASCII characters "
            f"without spaces, not {text[:64]!r}"
        )
    return text


def _checked_max_delay(delay_s: object) -> float:
    if isinstance(delay_s, bool) or not isinstance(delay_s, int | float):
        raise TypeError(f"max_delay_s must be a number of seconds, not {type(delay_s).__name__}")
    if not 0 < delay_s <= DELAY_S_MAX:
        raise invalid_parameter(
            f"max_delay_s must be above 0 and at most {DELAY_S_MAX}, not {delay_s}"
        )
    return float(delay_s)
