"""Cases for request heads: each endpoint's query parameters and headers, cursors and JWTs."""

import base64
import re
from collections.abc import Iterator
from functools import partial
from typing import Final

from bench.api_node import ACCEPTED
from bench.parsers.documents import MARGIN_BYTES, nested
from bench.parsers.target import EITHER, Case, Target
from sprawl.edge.endpoints import ENDPOINTS
from sprawl.edge.request.endpoint import Endpoint
from sprawl.limits import HEAD_BYTES_MAX, HEADERS_COUNT_MAX, REQUEST_LINE_BYTES_MAX

_SIZE: Final = REQUEST_LINE_BYTES_MAX - MARGIN_BYTES
# Texts that make a regular expression backtrack, or a parser split, at every character.
_TEXTS: Final = [(one * _SIZE)[:_SIZE] + "!" for one in ("1", "a,", "*.", "+")]
_HEADERS: Final = ("Accept", "Prefer", "Cookie", "Forwarded", "X-Forwarded-For", "Origin")


def cases() -> Iterator[Case]:
    """Yield the cases."""
    for endpoint in ENDPOINTS:
        if endpoint.method == "GET" and endpoint.parameters:
            yield Case(f"{endpoint.name}/parameters", partial(_send_parameters, endpoint), EITHER)
    many = {f"sprawl-x{number}": "a" * 256 for number in range(HEADERS_COUNT_MAX - 8)}
    yield _get("most-headers", "/v1/topics", many, ACCEPTED)
    yield _get("too-large", "/v1/topics", {"x": "a" * HEAD_BYTES_MAX}, (431,))
    names = "&".join(f"{number:x}" for number in range(_SIZE // 5))
    yield _get("most-parameters", f"/v1/topics?{names}", {}, EITHER)
    yield _get("deepest-path", "/v1/topics" + "/a" * (_SIZE // 2), {}, EITHER)
    for name in _HEADERS:
        for shape, text in {"list": "a," * (_SIZE // 2), "spaces": "," + " " * _SIZE + "a"}.items():
            yield _get(f"{name.lower()}/{shape}", "/v1/topics", {name: text}, EITHER)
    yield Case("head/cursor", _read_from_cursor, ACCEPTED)
    yield Case("head/jwt/widest", _send_widest_jwt, ACCEPTED)
    deep = base64.urlsafe_b64encode(b'{"a":%b}' % nested(_SIZE // 3)).rstrip(b"=").decode()
    yield _get("jwt/too-deep", "/v1/topics", {"Authorization": f"Bearer {deep}.e30.AA"}, (401,))


def _get(name: str, path: str, headers: dict[str, str], expected: range | tuple[int, ...]) -> Case:
    return Case(f"head/{name}", lambda target: target.send("GET", path, b"", headers), expected)


def _send_parameters(endpoint: Endpoint, target: Target) -> int:
    """Send each text in each parameter, and return the highest status."""
    path, statuses = re.sub(r"\{\w+\}", "t", endpoint.path), []
    for parameter in endpoint.parameters:
        for text in _TEXTS:
            if parameter.where == "query":
                statuses.append(target.send("GET", f"{path}?{parameter.name}={text}"))
            else:
                statuses.append(target.send("GET", path, b"", {parameter.name: text}))
    return max(statuses)


def _read_from_cursor(target: Target) -> int:
    cursor = target.call("GET", "/v1/topics/wide/messages?from=earliest")["cursor"]
    return target.send("GET", f"/v1/topics/wide/messages?from=cursor:{cursor}")


def _send_widest_jwt(target: Target) -> int:
    token = target.issuer.sign(scope=" ".join(f"sprawl:read:{one:x}" for one in range(700)))
    return target.send("GET", "/v1/topics", b"", {"Authorization": f"Bearer {token}"})
