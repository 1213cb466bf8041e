"""Fetch cluster members and their load. Malformed responses raise BadAnswer."""

from typing import Final

import msgspec

from sprawl.cli.ctl.responses import read
from sprawl.client import Client

_PATH: Final = "/v1/cluster?load=true"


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
    appended_bytes_per_s: float = 0.0
    delivered_per_s: float = 0.0
    snapshot_bytes: int = 0
    snapshot_total_bytes: int = 0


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


class _Cluster(msgspec.Struct, frozen=True):
    members: list[dict[str, object]]


async def rows(client: Client) -> list[dict[str, object]]:
    """Return the members as raw JSON objects."""
    return read(await client.get(_PATH), _Cluster).members


async def members(client: Client) -> list[Member]:
    """Return the members ordered by node id."""
    return read(await rows(client), list[Member])
