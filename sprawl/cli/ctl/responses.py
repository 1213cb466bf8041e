"""Validate node responses and collect them from several nodes."""

from collections.abc import Callable, Sequence
from typing import TypeVar

import msgspec

from sprawl.cli.ctl import exits
from sprawl.client import Client
from sprawl.errors import BadAnswer, SprawlError

_Response = TypeVar("_Response")


def read(response: object, kind: type[_Response]) -> _Response:
    """Convert a response to ``kind``. Raise BadAnswer if it does not match."""
    try:
        return msgspec.convert(response, kind)
    except msgspec.ValidationError as error:
        raise BadAnswer(f"unexpected response from the node: {error}") from error


def list_field(response: object, name: str, node: str = "the node") -> list[dict[str, object]]:
    """Return the list in the response field ``name``. Raise BadAnswer if there is none."""
    found = response.get(name) if isinstance(response, dict) else None
    if not isinstance(found, list):
        raise BadAnswer(f"the response from {node} has no {name} list")
    return found


async def query_nodes(
    nodes: Sequence[str],
    path: str,
    rows_of: Callable[[str, object], list[dict[str, object]]],
    failed: dict[str, object],
) -> tuple[list[dict[str, object]], int]:
    """GET ``path`` from every node and return the combined rows and an exit status.

    ``rows_of(url, response)`` converts one response to rows. A failed node contributes the row
    ``failed`` plus the error detail. If only one node is given, its error is raised instead.
    """
    if len(nodes) == 1:
        async with Client(nodes[0]) as client:
            return rows_of(nodes[0], await client.get(path)), exits.OK
    rows: list[dict[str, object]] = []
    status = exits.OK
    for url in nodes:
        async with Client(url, tries_max=1, timeout_s=10) as client:
            try:
                rows += rows_of(url, await client.get(path))
            except SprawlError as error:
                rows.append(failed | {"node": url, "detail": error.detail})
                status = status or exits.status_of(error)
    return rows, status
