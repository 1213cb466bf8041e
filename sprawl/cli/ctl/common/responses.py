"""Fetch and validate node responses, including the member list. Malformed ones raise BadAnswer."""

from collections.abc import AsyncIterator, Callable, Sequence
from typing import Final
from urllib.parse import urlencode

import msgspec

from sprawl.cli.ctl.common import exits
from sprawl.client import Client
from sprawl.errors import BadAnswer, SprawlError
from sprawl.util.decoding import prepared

_MEMBERS_PATH: Final = "/v1/cluster?load=true"
REHEARSAL_NOTE: Final = (
    "this is a restore rehearsal: it accepts no peer, calls no webhook and writes to no bucket"
)


class _Page(msgspec.Struct, frozen=True):
    next_page_token: str | None


def read[Response](response: object, kind: type[Response]) -> Response:
    """Convert a response to ``kind``. Raise BadAnswer if it does not match."""
    try:
        return msgspec.convert(response, prepared(kind))
    except msgspec.ValidationError as error:
        raise BadAnswer(f"unexpected response from the node: {error}") from error


def list_field(response: object, name: str, node: str = "the node") -> list[dict[str, object]]:
    """Return the list in the response field ``name``. Raise BadAnswer if there is none."""
    found = response.get(name) if isinstance(response, dict) else None
    if not isinstance(found, list):
        raise BadAnswer(f"the response from {node} has no {name} list")
    return found


async def fetch_pages(client: Client, path: str, **query: str) -> AsyncIterator[object]:
    """Yield the response for each page of a list."""
    while True:
        yield (page := await client.get(f"{path}?{urlencode(query)}".removesuffix("?")))
        if not (token := read(page, _Page).next_page_token):
            return
        query["page_token"] = token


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


class Load(msgspec.Struct, frozen=True):
    """A node's load. Counters are cumulative since the node started."""

    uptime_s: float
    cpu_percent: float
    memory_bytes: int
    disk_percent: float
    connections: int
    messages_received: int
    messages_delivered: int
    requests_forwarded: int
    clock_ahead_s: float
    appended_per_s: float = 0.0
    snapshot_bytes: int = 0
    snapshot_total_bytes: int = 0
    process_cpu_percent: float | None = None


class Member(msgspec.Struct, frozen=True):
    """A cluster member. ``load`` is None if its peers cannot reach it."""

    node_id: str
    address: str
    http_port: int
    state: str
    liveness: str
    leads: int
    replicas: int
    load: Load | None
    incoming: int = 0
    outgoing: int = 0
    decommissioned: bool = False
    version: str | None = None
    feature_level: int | None = None


class Cluster(msgspec.Struct, frozen=True):
    """A cluster, with its members as raw JSON objects."""

    members: list[dict[str, object]]
    rehearsal: bool = False


async def fetch_cluster(client: Client) -> Cluster:
    """Return the cluster with each member's load."""
    return read(await client.get(_MEMBERS_PATH), Cluster)


async def members(client: Client) -> list[Member]:
    """Return the members ordered by node id."""
    return read((await fetch_cluster(client)).members, list[Member])
