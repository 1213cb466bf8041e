"""The requests that the administration APIs share: dry runs, deletions and paged lists."""

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from typing import Protocol

import msgspec

from sprawl.client._values import encode_query
from sprawl.client.effects import Effect, Result
from sprawl.client.http import Request, Response
from sprawl.errors import BadAnswer, NotFound
from sprawl.util.decoding import prepared

_Call = Callable[[Request], Awaitable[Response]]


class _Page(Protocol):
    @property
    def next_page_token(self) -> str | None: ...


def with_dry_run(target: str, dry_run: bool) -> str:
    """Add the parameter to a request target. A node that does not support it rejects the request."""
    return f"{target}{'&' if '?' in target else '?'}dry_run=true" if dry_run else target


async def delete_resource(call: _Call, path: str, dry_run: bool) -> list[Effect] | None:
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


async def list_pages[PageT: _Page](
    call: _Call, path: str, query: Mapping[str, str | None], model: type[PageT], subject: str
) -> AsyncIterator[PageT]:
    """Yield the pages of a list. A parameter whose value is None is omitted."""
    given = {name: value for name, value in query.items() if value is not None}
    while True:
        response = await call(Request("GET", f"{path}?{encode_query(given)}".removesuffix("?")))
        yield (page := decode_result(response, model, f"{subject} list"))
        if not page.next_page_token:
            return
        given["page_token"] = page.next_page_token


def decode_result[T](response: Response, model: type[T], subject: str) -> T:
    """Decode a JSON response. Raises BadAnswer, which names ``subject``."""
    try:
        return msgspec.json.decode(response.body, type=prepared(model))
    except msgspec.DecodeError as error:
        raise BadAnswer(f"invalid {subject} response: {error}") from error
