"""The table of supported APIs. The ApiVersions response is derived from it.

To add an API, write a coroutine that returns one dict for all versions, and list it here. It may
instead return an encoded body, or put the results of ``encode_struct`` in its dict. Also add a
valid request to ``tests/kafka/protocol/examples.py``, or the test of the advertised versions fails.
"""

from functools import partial

from sprawl.broker.local_broker import LocalBroker
from sprawl.delivery.push.endpoint import Spawn
from sprawl.kafka import sasl
from sprawl.kafka.admin.apis import admin_apis
from sprawl.kafka.api import Api
from sprawl.kafka.groups import admin_api, discovery_api, heartbeat_api, membership_api, offsets_api
from sprawl.kafka.groups.commit_fast_path import try_commit
from sprawl.kafka.groups.coordinator import GroupCoordinator
from sprawl.kafka.groups.topics import RegexResolver
from sprawl.kafka.metadata import describe_cluster, metadata
from sprawl.kafka.reads.offsets import decode_list_offsets, list_offsets, offset_for_leader_epoch
from sprawl.kafka.transactions import admin_api as transaction_admin_api
from sprawl.kafka.transactions import producer_api


def build_apis(node: LocalBroker, spawn: Spawn) -> list[Api]:
    """Return each API's key, version range and handler."""
    return [
        # Produce is served from version 3, but librdkafka compresses only if version 0 is listed.
        Api(0, 0, 13, None),
        Api(1, 4, 18, None),  # Fetch
        Api(2, 1, 10, list_offsets, decode=decode_list_offsets),
        Api(3, 0, 13, metadata),
        Api(17, 0, 1, sasl.handshake, is_public=True),
        Api(23, 2, 4, offset_for_leader_epoch),
        Api(36, 0, 2, sasl.authenticate, is_public=True),
        Api(60, 0, 2, describe_cluster),
        *_group_apis(node, spawn),
        *_transaction_apis(),
        *admin_apis(),
    ]


def _transaction_apis() -> list[Api]:
    return [
        Api(22, 0, 5, producer_api.init_producer_id),
        # Later versions are for requests between Kafka's brokers.
        Api(24, 0, 3, producer_api.add_partitions_to_txn),
        Api(25, 0, 4, producer_api.add_offsets_to_txn),
        Api(26, 0, 5, producer_api.end_txn),
        Api(27, 1, 1, transaction_admin_api.write_txn_markers),
        Api(61, 0, 0, transaction_admin_api.describe_producers),
        Api(65, 0, 0, transaction_admin_api.describe_transactions),
        Api(66, 0, 2, transaction_admin_api.list_transactions),
    ]


def _group_apis(node: LocalBroker, spawn: Spawn) -> list[Api]:
    """Start the node's group coordinator and return its APIs."""
    coordinator = GroupCoordinator(node)
    spawn("kafka.groups", coordinator.run())
    heartbeat = partial(heartbeat_api.heartbeat, coordinator, RegexResolver(node.engine))
    commit = partial(offsets_api.offset_commit, coordinator)
    describe = partial(admin_api.consumer_group_describe, coordinator)
    return [
        Api(8, 2, 10, commit, fast_path=partial(try_commit, coordinator)),
        Api(9, 1, 10, partial(offsets_api.offset_fetch, coordinator)),
        Api(10, 0, 6, discovery_api.find_coordinator),
        Api(11, 0, 9, partial(membership_api.join_group, coordinator)),
        Api(12, 0, 4, partial(membership_api.heartbeat, coordinator)),
        Api(13, 0, 5, partial(membership_api.leave_group, coordinator)),
        Api(14, 0, 5, partial(membership_api.sync_group, coordinator)),
        Api(15, 0, 6, partial(admin_api.describe_groups, coordinator)),
        Api(16, 0, 5, admin_api.list_groups),
        Api(28, 0, 5, partial(offsets_api.txn_offset_commit, coordinator)),
        Api(42, 0, 2, partial(admin_api.delete_groups, coordinator)),
        Api(47, 0, 0, partial(offsets_api.offset_delete, coordinator)),
        Api(68, 0, 1, heartbeat),
        Api(69, 0, 1, describe),
    ]
