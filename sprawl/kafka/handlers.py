"""The table of supported APIs. The ApiVersions response is derived from it."""

from functools import partial

from sprawl.broker.local_broker import LocalBroker
from sprawl.edge.transport.interfaces import Spawn
from sprawl.kafka import sasl
from sprawl.kafka.admin.apis import admin_apis
from sprawl.kafka.api import Api
from sprawl.kafka.groups.apis import group_apis
from sprawl.kafka.metadata import describe_cluster, metadata
from sprawl.kafka.offset_validation import list_offsets_with_epochs, offset_for_leader_epoch
from sprawl.kafka.producers import init_producer_id
from sprawl.kafka.time_index import TimeIndexes


def build_apis(node: LocalBroker, spawn: Spawn) -> list[Api]:
    """Return each API's key, version range and handler."""
    return [
        # Produce is served from version 3, but librdkafka compresses only if version 0 is listed.
        # From version 13, Produce and Fetch need topic ids, which Metadata from 0.2.0 lacks.
        Api(0, 0, 13, None, version_max_in_upgrade=12),
        Api(1, 4, 18, None, version_max_in_upgrade=12),  # Fetch
        Api(2, 1, 10, partial(list_offsets_with_epochs, TimeIndexes())),
        Api(3, 0, 13, metadata),
        Api(17, 0, 1, sasl.handshake, is_public=True),
        Api(22, 0, 5, init_producer_id),
        Api(23, 2, 4, offset_for_leader_epoch),
        Api(36, 0, 2, sasl.authenticate, is_public=True),
        Api(60, 0, 2, describe_cluster),
        *group_apis(node, spawn),
        *admin_apis(),
    ]
