"""The Kafka APIs that the node advertises, each in its latest version."""

import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from typing import Any, Final

from kio.index import load_request_schema

from bench.api_node import ApiNode
from bench.request_costs.objects import CONSUMER_GROUP_HEARTBEAT, JOIN_GROUP, Objects
from bench.request_costs.timing import NEEDS_CLUSTER, Case, Interface, Send, select_cases
from tests.support.kafka.wire import Wire, batch, error_codes, frame

_API_VERSIONS: Final = 18
_TOPIC_RESOURCE, _LITERAL, _READ, _ALLOW, _SCRAM_SHA_256 = 2, 3, 3, 3, 1
_TIMEOUT: Final = {"timeout": timedelta(seconds=30)}
_MEMBER: Final = {"group_id": "{new}", "generation_id": 1}
_TRANSACTION: Final = {
    "transactional_id": "{new}",
    "producer_id": "{producer_id}",
    "producer_epoch": 0,
}
_OPEN_TRANSACTION: Final = _TRANSACTION | {"transactional_id": "{transaction}"}
_OFFSET: Final = [{"partition_index": 0, "committed_offset": 1}]
_CONFIG: Final = {"resource_type": _TOPIC_RESOURCE, "resource_name": "{topic}"}
_RETENTION: Final = {"configs": [{"name": "retention.ms", "value": "86400000"}]}
_PERMISSION: Final = {"operation": _READ, "permission_type": _ALLOW}
_ACL_FILTER: Final = _PERMISSION | {
    "resource_type_filter": _TOPIC_RESOURCE,
    "resource_name_filter": "t",
    "pattern_type_filter": _LITERAL,
}
_LOGIN: Final = "is part of a login"

_FIELDS: Final[dict[str, dict[str, Any] | str]] = {
    "Produce": _TIMEOUT
    | {
        "acks": -1,
        "topic_data": [
            {"topic_id": "{topic_id}", "partition_data": [{"index": 0, "records": batch(b"0")}]}
        ],
    },
    "Fetch": {
        "max_bytes": 1,
        "topics": [{"topic_id": "{topic_id}", "partitions": [{"partition_max_bytes": 1}]}],
    },
    "ListOffsets": {"replica_id": -1, "topics": [{"name": "t", "partitions": [{"timestamp": -1}]}]},
    "Metadata": {"topics": [{"name": "t"}]},
    "OffsetCommit": {
        "group_id": "{group}",
        "topics": [{"topic_id": "{topic_id}", "partitions": _OFFSET}],
    },
    "OffsetFetch": {"groups": [{"group_id": "{group}", "topics": None}]},
    "FindCoordinator": {"coordinator_keys": ["{new}"]},
    "JoinGroup": JOIN_GROUP | {"member_id": "{member_id}"},
    "Heartbeat": _MEMBER | {"member_id": "{synced_member_id}"},
    "LeaveGroup": {"group_id": "{new}", "members": [{"member_id": "{member_id}"}]},
    "SyncGroup": _MEMBER | {"member_id": "{member_id}"},
    "DescribeGroups": {"groups": ["{group}"]},
    "ListGroups": {},
    "SaslHandshake": _LOGIN,
    "ApiVersions": {"client_software_name": "bench", "client_software_version": "1"},
    "CreateTopics": _TIMEOUT
    | {"topics": [{"name": "{new}", "num_partitions": 1, "replication_factor": -1}]},
    "DeleteTopics": _TIMEOUT | {"topics": [{"name": "{topic}"}]},
    "DeleteRecords": _TIMEOUT | {"topics": [{"name": "{topic}", "partitions": [{"offset": 1}]}]},
    "InitProducerId": {"transactional_id": "{new}", "transaction_timeout": timedelta(minutes=1)},
    "OffsetForLeaderEpoch": {"topics": [{"topic": "t", "partitions": [{"leader_epoch": 1}]}]},
    "AddPartitionsToTxn": {f"v3_and_below_{name}": value for name, value in _TRANSACTION.items()}
    | {"v3_and_below_topics": [{"name": "{topic}", "partitions": [0]}]},
    "AddOffsetsToTxn": _TRANSACTION | {"group_id": "{new}"},
    "EndTxn": _OPEN_TRANSACTION | {"committed": True},
    "WriteTxnMarkers": "needs a hanging transaction",
    "TxnOffsetCommit": _OPEN_TRANSACTION
    | {"group_id": "{new}", "topics": [{"name": "t", "partitions": _OFFSET}]},
    "DescribeAcls": _ACL_FILTER,
    "CreateAcls": {
        "creations": [
            _PERMISSION
            | {
                "resource_type": _TOPIC_RESOURCE,
                "resource_name": "t",
                "resource_pattern_type": _LITERAL,
                "principal": "User:{user}",
                "host": "*",
            }
        ]
    },
    "DeleteAcls": {"filters": [_ACL_FILTER]},
    "DescribeConfigs": {"resources": [_CONFIG]},
    "AlterConfigs": {"resources": [_CONFIG | _RETENTION]},
    "AlterReplicaLogDirs": {},
    "DescribeLogDirs": {"topics": [{"topic": "t", "partitions": [0]}]},
    "SaslAuthenticate": _LOGIN,
    "CreatePartitions": _TIMEOUT | {"topics": [{"name": "{topic}", "count": 2}]},
    "DeleteGroups": {"groups_names": ["{group}"]},
    "ElectLeaders": NEEDS_CLUSTER,
    "IncrementalAlterConfigs": {"resources": [_CONFIG | _RETENTION]},
    "AlterPartitionReassignments": NEEDS_CLUSTER,
    "ListPartitionReassignments": {},
    "OffsetDelete": {"group_id": "{group}", "topics": [{"name": "t", "partitions": [{}]}]},
    "DescribeClientQuotas": {},
    "AlterClientQuotas": {
        "entries": [
            {
                "entity": [{"entity_type": "user", "entity_name": "{user}"}],
                "ops": [{"key": "producer_byte_rate", "value": 1e6}],
            }
        ]
    },
    "DescribeUserScramCredentials": {},
    "AlterUserScramCredentials": {
        "upsertions": [
            {
                "name": "{user}",
                "mechanism": _SCRAM_SHA_256,
                "iterations": 4096,
                "salt": b"s" * 16,
                "salted_password": b"p" * 32,
            }
        ]
    },
    "DescribeCluster": {},
    "DescribeProducers": {"topics": [{"name": "t", "partition_indexes": [0]}]},
    "DescribeTransactions": {"transactional_ids": ["{transaction}"]},
    "ListTransactions": {},
    "ConsumerGroupHeartbeat": CONSUMER_GROUP_HEARTBEAT,
    "ConsumerGroupDescribe": {"group_ids": ["{consumer_group}"]},
    "ListConfigResources": {},
    "DescribeTopicPartitions": {"topics": [{"name": "t"}]},
}


@contextmanager
def interface(node: ApiNode) -> Iterator[Interface]:
    with Wire(node.kafka_port) as wire:
        wire.login(node.token)
        apis = {
            load_request_schema(*api).__name__.removesuffix("Request"): api
            for one in wire.call(_API_VERSIONS, 0, {}).api_keys
            for api in [(one.api_key, one.max_version)]
        }

        def prepare(name: str, fields: dict[str, Any], objects: Objects) -> Send:
            return partial(_send, wire, apis[name], frame(*apis[name], objects.fill(fields)))

        cases: dict[str, Case | str] = {
            name: fields if isinstance(fields, str) else partial(prepare, name, fields)
            for name, fields in _FIELDS.items()
        }
        yield Interface("Produce", select_cases(list(apis), cases, "Kafka APIs"))


def _send(wire: Wire, api: tuple[int, int], request: bytes) -> float:
    """Return the time until the response arrives, because decoding it takes much longer."""
    started_s = time.perf_counter()
    wire.socket.sendall(request)
    wire.socket.recv(1, socket.MSG_PEEK)
    latency_s = time.perf_counter() - started_s
    response = wire.receive(*api, 0)
    assert not error_codes(response), response
    return latency_s
