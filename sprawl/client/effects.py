"""The effects of an administrative request, and the dry runs that preview them."""

from collections.abc import Awaitable, Callable
from typing import TypeVar

import msgspec

from sprawl.client.http import Request, Response
from sprawl.decoding import prepared
from sprawl.errors import BadAnswer, NotFound

_T = TypeVar("_T")


class Effect(msgspec.Struct, frozen=True):
    """One consequence of a request.

    Attributes:
        kind: ``delete``, ``skip``, ``redeliver``, ``reorder``, ``stop`` or ``unknown``.
        resource: The kind of thing that is affected, such as ``subscription``.
        text: A sentence that describes the effect.
        name: The name of the affected resource, if there is one.
        messages: The number of affected messages, if it is known.
    """

    kind: str
    resource: str
    text: str
    name: str | None = None
    messages: int | None = None


class Result(msgspec.Struct, frozen=True, kw_only=True):
    """The fields that the results of administrative requests share.

    Attributes:
        dry_run: Whether this is the result of a dry run, which has changed nothing.
        effects: What the request did or would do. A node before 0.6.0 reports none.
    """

    dry_run: bool = False
    effects: list[Effect] = []


def with_dry_run(target: str, dry_run: bool) -> str:
    """Add the parameter to a request target. A node that does not support it rejects the request."""
    return f"{target}{'&' if '?' in target else '?'}dry_run=true" if dry_run else target


async def delete_resource(
    call: Callable[[Request], Awaitable[Response]], path: str, dry_run: bool
) -> list[Effect] | None:
    """Send a ``DELETE`` request. Return its effects, or None if the response has none."""
    headers = (("Prefer", "return=representation"),)
    try:
        response = await call(Request("DELETE", with_dry_run(path, dry_run), headers))
    except NotFound as error:
        # With an unknown outcome, an earlier attempt deleted it and the response was lost.
        if dry_run or error.outcome == "none":
            raise
        return None
    return decode_result(response, Result, "deletion").effects if response.body else None


def decode_result(response: Response, model: type[_T], subject: str) -> _T:
    """Decode a JSON response. Raises BadAnswer, which names ``subject``."""
    try:
        return msgspec.json.decode(response.body, type=prepared(model))
    except msgspec.DecodeError as error:
        raise BadAnswer(f"invalid {subject} response: {error}") from error
