"""The differences from Apache Kafka that the test allows, each with its reason."""

import re
from collections.abc import Callable
from typing import Any, NamedTuple

from tests.kafka.differential.group_requests import REJECTED_GROUP
from tests.kafka.differential.request_model import Request
from tests.kafka.differential.sessions import Session


class Difference(NamedTuple):
    """A path of the normalized responses and its two values. A missing value is None."""

    request: Request
    path: str
    kafka: Any
    sprawl: Any
    kafka_response: dict[str, Any]
    kafka_session: Session


class KnownDifference(NamedTuple):
    reason: str
    api: str
    path_pattern: str
    applies: Callable[[Difference], bool]
    changes_state: bool = False


def _values(kafka, sprawl):
    return lambda one: (one.kafka, one.sprawl) == (kafka, sprawl)


def _omits_deleted_records(one):
    # Version 4 does not report the log start offset.
    start_offset = one.kafka_response.get(one.path.replace(".records", ".log_start_offset"))
    if not one.kafka or (start_offset is not None and one.kafka[0][0] >= start_offset):
        return False
    (fetch_offset,) = (
        partition["fetch_offset"]
        for topic in one.request.fields["topics"]
        for partition in topic["partitions"]
        if one.path == f"responses[{topic['name']}].partitions[{partition['partition']}].records"
    )
    return one.sprawl == [record for record in one.kafka if record[0] >= fetch_offset]


def _is_rebalancing(one):
    group = one.path.partition(".members[")[0]
    return one.kafka_response[f"{group}.group_state"].endswith("Rebalance")


def _is_created_later(one):
    topic = one.path.partition("].")[0]
    code = one.kafka_response.get(f"{topic}].error_code")
    is_created = not one.path.endswith("error_code") or one.sprawl == "none"
    return (
        one.request.creates_missing_topics and code == "unknown_topic_or_partition" and is_created
    )


def _is_deleted_maximum(one):
    for topic in one.request.fields["topics"]:
        for wanted in topic["partitions"]:
            name, partition = topic["name"], wanted["partition_index"]
            parent = f"topics[{name}].partitions[{partition}]."
            if one.path.startswith(parent) and wanted["timestamp"] == _MAX_TIMESTAMP:
                offset = one.kafka_response.get(f"{parent}offset", -1)
                return 0 <= offset < one.kafka_session.start_offset(name, partition)
    return False


def _is_commit_to_recreated_topic(one):
    topic = one.path.removeprefix("topics[").partition("]")[0]
    return (
        one.kafka in {"none", "offset_metadata_too_large"}
        and one.sprawl == "unknown_topic_or_partition"
        and one.request.fields["generation_id"] >= 0
        and one.kafka_session.is_recreated(topic)
    )


_MAX_TIMESTAMP = -3
_CONFIG_APIS = "create_topics|describe_configs"
_DYNAMIC_DEFAULT_BROKER_CONFIG, _DEFAULT_CONFIG = 3, 5

KNOWN_DIFFERENCES = (
    KnownDifference(
        "Topics keep their records by default, as they do for HTTP clients.",
        _CONFIG_APIS,
        r"configs\[retention\.ms]\.value$",
        _values("604800000", "-1"),
    ),
    KnownDifference(
        "The default size limit is that of HTTP publishes.",
        _CONFIG_APIS,
        r"configs\[max\.message\.bytes]\.value$",
        _values("1048588", "10485760"),
    ),
    KnownDifference(
        "Timestamps in the future are accepted by default, as in Kafka 3.",
        _CONFIG_APIS,
        r"configs\[message\.timestamp\.after\.max\.ms]\.value$",
        _values("3600000", str(2**63 - 1)),
    ),
    KnownDifference(
        "Kafka stores this default as a dynamic broker config, and Sprawl has none.",
        _CONFIG_APIS,
        r"configs\[min\.insync\.replicas]\.config_source$",
        _values(_DYNAMIC_DEFAULT_BROKER_CONFIG, _DEFAULT_CONFIG),
    ),
    KnownDifference(
        "Kafka returns the whole first batch even if DeleteRecords has removed its start.",
        "fetch",
        r"\.records$",
        _omits_deleted_records,
    ),
    KnownDifference(
        "Kafka creates a topic after the response to Metadata, and Sprawl before it.",
        "metadata",
        r"^topics\[",
        _is_created_later,
    ),
    KnownDifference(
        "Kafka's record with the largest timestamp may be one that DeleteRecords has removed.",
        "list_offsets",
        r"\.(offset|timestamp)$",
        _is_deleted_maximum,
    ),
    KnownDifference(
        "A dry run creates no topic, so Sprawl does not invent an id for it.",
        "create_topics",
        r"\.topic_id$",
        lambda one: one.request.fields.get("validate_only", False) and one.sprawl is None,
    ),
    KnownDifference(
        "A member's position in a deleted topic would skip records of its successor.",
        "offset_commit",
        r"\.error_code$",
        _is_commit_to_recreated_topic,
        changes_state=True,
    ),
    KnownDifference(
        "A JoinGroup request with invalid protocols does not leave an empty group behind.",
        "list_groups",
        rf"^groups\[[^]]*{REJECTED_GROUP}]",
        lambda one: one.sprawl is None,
    ),
    KnownDifference(
        "During a rebalance, Kafka shows the assignment of the previous generation.",
        "describe_groups",
        r"\.member_assignment$",
        lambda one: one.sprawl == b"" and _is_rebalancing(one),
    ),
)


def is_position_reset(request, kafka_response, sprawl_response, kafka_session):
    """Return True if only Sprawl rejected a fetch offset in a recreated topic.

    It does so once if the connection may have that position from the deleted topic. The response
    to a repeated request must match Kafka's.
    """
    return request.api == "fetch" and any(
        (kafka_response.get(path), value) == ("none", "offset_out_of_range")
        and kafka_session.is_recreated(path.removeprefix("responses[").partition("]")[0])
        for path, value in sprawl_response.items()
    )


def find_known(difference):
    """Return the entry that allows a difference, or None."""
    for known in KNOWN_DIFFERENCES:
        if (
            re.fullmatch(known.api, difference.request.api)
            and re.search(known.path_pattern, difference.path)
            and known.applies(difference)
        ):
            return known
    return None
