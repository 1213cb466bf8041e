"""The table of supported APIs. The ApiVersions response is derived from it."""

from sprawl.edge.call import Context
from sprawl.edge.interfaces import Spawn
from sprawl.kafka import sasl
from sprawl.kafka.admin.apis import admin_apis
from sprawl.kafka.api import Api
from sprawl.kafka.groups.apis import group_apis
from sprawl.kafka.metadata import describe_cluster, metadata
from sprawl.kafka.offsets import list_offsets
from sprawl.kafka.producers import init_producer_id


def build_apis(node: Context, spawn: Spawn) -> list[Api]:
    """Return each API's key, version range and handler."""
    return [
        # Produce is served from version 3, but librdkafka compresses only if version 0 is listed.
        Api(0, 0, 8, None),
        Api(1, 4, 11, None),  # Fetch
        Api(2, 1, 6, list_offsets),
        Api(3, 0, 9, metadata),
        Api(17, 0, 1, sasl.handshake, is_public=True),
        Api(22, 0, 4, init_producer_id),
        Api(36, 0, 2, sasl.authenticate, is_public=True),
        Api(60, 0, 0, describe_cluster),
        *group_apis(node, spawn),
        *admin_apis(),
    ]
