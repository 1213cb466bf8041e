"""Normalize request paths for routing, and decode their parameters afterwards.

A path is matched while it is still percent-encoded, so ``%2F`` is part of a name instead of a
separator (RFC 3986, section 2.2).
"""

from collections.abc import Mapping
from typing import Final
from urllib.parse import quote, unquote, unquote_to_bytes

from sprawl.errors import InvalidRequest

_UNESCAPED_PATH_CHARACTERS: Final = "!$&'()*+,;=@>"
_MESSAGE_PATH_SEGMENTS: Final = [b"", b"v1", b"messages"]


def normalize_path(path: str) -> str:
    """Return the path with only the escapes that affect routing or are not safe in a URL.

    Some HTTP libraries escape the colon of ``name:verb``. It stays escaped only in a message id,
    where ``a%3Aexplain`` and ``a:explain`` are both valid.

    >>> normalize_path("/v1/%6Dessages/a%2fb%3Aexplain"), normalize_path("/v1/topics/a%3Apurge")
    ('/v1/messages/a%2Fb%3Aexplain', '/v1/topics/a:purge')
    """
    if "%" not in path and path.isascii():
        return path
    raw_path = path.encode("latin-1", "replace")
    if b"%" not in raw_path:
        return raw_path.decode("utf-8", "replace")
    segments = raw_path.split(b"/")
    is_message = list(map(unquote_to_bytes, segments[:3])) == _MESSAGE_PATH_SEGMENTS
    safe = _UNESCAPED_PATH_CHARACTERS if is_message else f"{_UNESCAPED_PATH_CHARACTERS}:"
    return "/".join(
        ":".join(quote(unquote_to_bytes(part), safe=safe) for part in segment.split(b":"))
        for segment in segments
    )


def unescape_colons(path: str) -> str:
    """Decode only the colons of a path."""
    return path.replace("%3A", ":").replace("%3a", ":")


def reject_escaped_literals(path: str, template: str) -> None:
    """Raise InvalidRequest if a path matches ``template`` only after decoding its literal parts.

    The engine compares those parts as sent, to apply quotas, route to a leader and check quorum.
    Serving another spelling would bypass all three. Colons are exempt, because HTTP libraries
    escape them.
    """
    if "%" not in path:
        return
    segments = unescape_colons(path).split("/")
    for segment, expected in zip(segments, template.split("/"), strict=False):
        literal = expected.rpartition("}")[2]
        if not segment.endswith(literal):
            raise InvalidRequest(
                f"path segment {segment[:256]!r} must have {literal!r} without percent-encoding; "
                f"encode only the parameters of {template}",
                code="bad_request",
            )


def decode_parameters(parameters: Mapping[str, str]) -> dict[str, str]:
    """Decode the parameters that a route matched in a normalized path."""
    return {name: unquote(value) for name, value in parameters.items()}
