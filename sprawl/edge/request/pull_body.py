"""Decode the body of a plain JSON pull without parsing its ack ids, for the fast paths."""

from typing import Final

import msgspec
from msgspec import UNSET

from sprawl.delivery.subscriptions.consumer import PullOptions
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.edge.request.json_body import decode
from sprawl.edge.schemas.requests import Pull
from sprawl.errors import SprawlError
from sprawl.limits import KNOWN_PULL_BYTES_MAX, KNOWN_PULLS_MAX
from sprawl.system.clock import SECOND_NS

ACK_RESULTS_HEADER: Final = b"forwarded-ack-results"
"""Replaces the ack ids of a pull that a node forwards after applying them. It has a letter per id."""

_LETTERS: Final = {"ok": "o", "stale": "s", "forged": "g", "foreign": "f"}
_RESULTS: Final = {ord(letter): result for result, letter in _LETTERS.items()}


def split_acks(body: bytes) -> tuple[bytes, bytes]:
    """Split a pull body into a cacheable body without ack ids and an ack body (empty if none).

    The split is textual and unchecked. Both parts are validated when they are decoded.
    """
    at = body.find(b'"ack_ids"')
    if at < 0:
        return body, b""
    start, end = body.find(b"[", at) + 1, body.find(b"]", at)
    return body[:start] + body[end:], b'{"ack_ids":[%b]}' % body[start:end]


def decode_limits(live: LiveSubscription, body: bytes) -> tuple[PullOptions, float] | None:
    """Decode and cache a pull's limits and wait time. Their consumer id is a placeholder.

    Returns None if the request is invalid or has ack ids; the ASGI application then handles it.
    """
    if (decoded := live.parsed_pull_cache.get(body)) is not None:
        return decoded
    try:
        request = decode(body, Pull)
    except SprawlError:
        return None
    if request.ack_ids:
        # split_acks missed them, for example because the field name contains an escape.
        return None
    lease_s = live.config.lease_s if request.lease_s is UNSET else request.lease_s
    limits = PullOptions(
        consumer=0,
        messages_max=request.max,
        bytes_max=request.max_bytes,
        lease_ns=int(lease_s * SECOND_NS),
    )
    decoded = limits, request.wait_s
    if len(body) <= KNOWN_PULL_BYTES_MAX:
        if len(live.parsed_pull_cache) >= KNOWN_PULLS_MAX:
            live.parsed_pull_cache.clear()
        live.parsed_pull_cache[body] = decoded
    return decoded


def results_field(ack_response: bytes) -> bytes:
    """Convert the response to an ack request to the ``,"results":[...]`` of a pull response."""
    return b"," + ack_response[1:-2]


def encode_ack_results(ack_response: bytes) -> bytes:
    """Convert the response to an ack request to the value of ``ACK_RESULTS_HEADER``."""
    return "".join(map(_LETTERS.__getitem__, msgspec.json.decode(ack_response)["results"])).encode()


def forwarded_results_field(value: bytes) -> bytes:
    """Convert the value of ``ACK_RESULTS_HEADER`` to the field of a pull response."""
    return b',"results":' + msgspec.json.encode([_RESULTS.get(one, "forged") for one in value])
