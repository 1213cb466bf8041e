"""Raw HTTP helpers for testing framing, response order and connection closing."""

import json
from typing import Any

from tests.support.api.raw_socket import Answer, Wire

__all__ = ["Answer", "Wire", "chunked", "exchange", "json_of", "next_response", "request"]


def request(method: str, target: str, body: bytes = b"", **headers: str) -> bytes:
    """Encode a request. Underscores in header names become hyphens."""
    lines = [f"{method} {target} HTTP/1.1", "Host: localhost"]
    if body and not {"Transfer_Encoding", "Content_Length"} & set(headers):
        lines.append(f"Content-Length: {len(body)}")
    lines += [f"{name.replace('_', '-')}: {value}" for name, value in headers.items()]
    return "\r\n".join([*lines, "", ""]).encode() + body


def chunked(*chunks: bytes) -> bytes:
    """Encode a chunked body, including the terminating chunk."""
    return b"".join(b"%x\r\n%s\r\n" % (len(chunk), chunk) for chunk in chunks) + b"0\r\n\r\n"


def json_of(response: Answer) -> Any:
    """Decode a response body as JSON."""
    return json.loads(response.body)


def next_response(wire: Wire, *, has_body: bool = True) -> Answer:
    """Return the next response. Fail if the node closed the connection."""
    response = wire.answer(has_body=has_body)
    assert response is not None, "the node closed the connection without a response"
    return response


def exchange(wire: Wire, data: bytes) -> Answer:
    """Send one request and return its response."""
    assert wire.send(data), "the node closed the connection before reading the request"
    return next_response(wire, has_body=not data.startswith(b"HEAD "))
