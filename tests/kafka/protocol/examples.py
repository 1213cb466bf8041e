"""A valid request for each API. A version encodes only those fields that it has."""

from collections.abc import Callable
from typing import NamedTuple

from tests.kafka.protocol.client import TIMEOUT, Client
from tests.support.kafka.wire import batch


class Example(NamedTuple):
    version_min: int
    version_max: int
    build: Callable[[Client], dict] = lambda _: {}
    error: str | None = None
    """The expected error code, if Sprawl does not do what the request asks."""

    @property
    def versions(self):
        return range(self.version_min, self.version_max + 1)


def _produce(client):
    topic = client.topic | {"partition_data": [{"records": batch(b"x")}]}
    return {"acks": -1, "timeout": TIMEOUT, "topic_data": [topic]}


def _offset_fetch(client):
    group = {"group_id": client.group_with_offset(), "topics": client.partition_numbers()}
    return group | {"groups": [group]}


def _topic_names(client):
    name = client.topic["name"]
    return {"topics": [{"name": name}], "topic_names": [name], "timeout": TIMEOUT}


def _partition_numbers(client):
    return {"topics": client.partition_numbers()}


_ACL = {
    "resource_type": 2,
    "resource_name": "t",
    "principal": "User:a",
    "host": "*",
    "operation": 3,
}
_ACL_FILTER = {
    "resource_type_filter": 1,
    "pattern_type_filter": 1,
    "operation": 1,
    "permission_type": 1,
}
_QUOTA_REMOVAL = {
    "entity": [{"entity_type": "user", "entity_name": "a"}],
    "ops": [{"key": "producer_byte_rate", "remove": True}],
}

EXAMPLES = {
    "produce": Example(3, 13, _produce),
    "fetch": Example(4, 18, lambda it: {"topics": it.topics(partition_max_bytes=1_000)}),
    "list_offsets": Example(
        1, 10, lambda it: {"topics": it.topics(timestamp=-1), "timeout": TIMEOUT}
    ),
    "metadata": Example(0, 13, _topic_names),
    "offset_commit": Example(2, 10, Client.commit),
    "offset_fetch": Example(1, 10, _offset_fetch),
    "find_coordinator": Example(0, 6, lambda it: {"key": it.name, "coordinator_keys": [it.name]}),
    "join_group": Example(0, 9, Client.join),
    "heartbeat": Example(0, 4, lambda it: it.member),
    "leave_group": Example(0, 5, lambda it: it.member | {"members": [it.member]}),
    "sync_group": Example(
        0,
        5,
        lambda it: (
            it.member
            | {"assignments": [it.member], "protocol_type": "consumer", "protocol_name": "range"}
        ),
    ),
    "describe_groups": Example(0, 6, lambda it: {"groups": [it.group_with_offset()]}),
    "list_groups": Example(0, 5),
    "api_versions": Example(
        0, 4, lambda _: {"client_software_name": "a", "client_software_version": "1"}
    ),
    "create_topics": Example(2, 7, Client.new_topic),
    "delete_topics": Example(1, 6, _topic_names),
    "delete_records": Example(
        0, 2, lambda it: {"topics": it.topics(offset=-1), "timeout": TIMEOUT}
    ),
    "init_producer_id": Example(
        0, 5, lambda it: {"transactional_id": it.name, "transaction_timeout": TIMEOUT}
    ),
    "offset_for_leader_epoch": Example(2, 4, lambda it: {"topics": it.topics()}),
    "add_partitions_to_txn": Example(
        0, 3, lambda it: it.transaction | {"v3_and_below_topics": it.partition_numbers()}
    ),
    "add_offsets_to_txn": Example(0, 4, lambda it: it.transaction | {"group_id": "other"}),
    "end_txn": Example(0, 5, lambda it: it.transaction | {"committed": True}),
    "write_txn_markers": Example(1, 1, lambda it: {"markers": [_partition_numbers(it)]}),
    "txn_offset_commit": Example(0, 5, lambda it: it.transaction | it.commit()),
    "describe_acls": Example(1, 3, lambda _: _ACL_FILTER, "security_disabled"),
    "create_acls": Example(1, 3, lambda _: {"creations": [_ACL]}, "security_disabled"),
    "delete_acls": Example(1, 3, lambda _: {"filters": [_ACL_FILTER]}, "security_disabled"),
    "describe_configs": Example(1, 4, Client.resources),
    "alter_configs": Example(0, 2, Client.resources),
    "alter_replica_log_dirs": Example(
        1, 2, lambda it: {"dirs": [_partition_numbers(it) | {"path": "other"}]}, "log_dir_not_found"
    ),
    "describe_log_dirs": Example(1, 4, _partition_numbers),
    "create_partitions": Example(
        0, 3, lambda it: {"topics": [it.topic | {"count": 2}], "timeout": TIMEOUT}
    ),
    "delete_groups": Example(0, 2, lambda it: {"groups_names": [it.group_with_offset()]}),
    "elect_leaders": Example(
        0, 2, lambda it: {"topic_partitions": it.partition_numbers()}, "election_not_needed"
    ),
    "incremental_alter_configs": Example(0, 1, Client.resources),
    "alter_partition_reassignments": Example(
        0, 1, lambda it: {"topics": it.topics(replicas=[-1])}, "invalid_replica_assignment"
    ),
    "list_partition_reassignments": Example(0, 0, _partition_numbers),
    "offset_delete": Example(
        0, 0, lambda it: {"group_id": it.group_with_offset(), "topics": it.topics()}
    ),
    "describe_client_quotas": Example(0, 1),
    "alter_client_quotas": Example(0, 1, lambda _: {"entries": [_QUOTA_REMOVAL]}),
    "describe_user_scram_credentials": Example(
        0, 0, lambda it: {"users": [{"name": it.name}]}, "resource_not_found"
    ),
    "alter_user_scram_credentials": Example(
        0, 0, lambda it: {"deletions": [{"name": it.name, "mechanism": 1}]}, "resource_not_found"
    ),
    "describe_cluster": Example(0, 2),
    "describe_producers": Example(0, 0, _partition_numbers),
    "describe_transactions": Example(
        0, 0, lambda it: {"transactional_ids": [it.transaction["transactional_id"]]}
    ),
    "list_transactions": Example(0, 2),
    "consumer_group_heartbeat": Example(0, 1, Client.consumer_join),
    "consumer_group_describe": Example(0, 1, lambda it: {"group_ids": [it.consumer_group()]}),
    "list_config_resources": Example(0, 1),
    "describe_topic_partitions": Example(0, 0, _topic_names),
}
