"""The response body of ``GET /v1/whoami``."""

from typing import TypedDict

from sprawl.edge.schemas.fields import Count, Time


class Quotas(TypedDict):
    """Limits on each node. Zero means unlimited."""

    requests_per_s: Count
    publish_bytes_per_s: Count
    connections: Count


class Caller(TypedDict):
    """The caller's rights. If `authentication` is off, `name` is null and `admin` is true."""

    authentication: bool
    name: str | None
    admin: bool
    monitor: bool
    publish: list[str]
    read: list[str]
    describe: list[str]
    subscriptions: list[str]
    quotas: Quotas
    expires: Time | None
    kafka_address: str | None
