"""Reduce a response to the values that two brokers must agree on, each under a path."""

from dataclasses import fields, is_dataclass
from enum import Enum

from tests.support.kafka import wire

# Free text, and values that identify a broker or that each broker chooses for itself.
_IGNORED = {
    *("error_message", "batch_index_error_message", "throttle_time"),
    *("brokers", "cluster_id", "controller_id", "node_id", "host", "port", "client_host"),
    *("leader_id", "leader_epoch", "current_leader", "node_endpoints"),
}
_BROKER_LISTS = {"replica_nodes", "isr_nodes", "offline_replicas"}
_NAMES = "name", "topic", "resource_name", "group_id", "key", "topic_id", "member_id"
_INDEXES = "partition_index", "index", "batch_index"


def normalize(response, aliases):
    """Return ``{path: value}``, such as ``{"topics[a].partitions[0].error_code": "none"}``.

    ``aliases`` replaces the topic and member ids that the broker generated. The order of a list
    does not matter. An entry with an error is reduced to that error, as clients ignore the rest.
    """
    return dict(_flatten(response, aliases, ""))


def _flatten(struct, aliases, parent):
    names = [one.name for one in fields(struct) if one.name not in _IGNORED]
    if getattr(struct, "error_code", 0):
        names = [name for name in names if name in {"error_code", "record_errors"}]
    for name in names:
        path, value = parent + name, getattr(struct, name)
        if name in _BROKER_LISTS:
            yield path, len(value)
        elif name == "records":
            yield path, _records(value)
        elif is_dataclass(value):
            yield from _flatten(value, aliases, f"{path}.")
        elif isinstance(value, tuple) and all(map(is_dataclass, value)):
            for item in value:
                yield from _flatten(item, aliases, f"{path}[{_label(item, aliases)}].")
        elif value is not None:
            yield path, value.name if isinstance(value, Enum) else aliases.get(value, value)


def _label(item, aliases):
    for name in (*_NAMES, *_INDEXES):
        if (value := getattr(item, name, None)) is not None:
            return aliases.get(value, value)
    return ""


def _records(data):
    return [
        (record.offset, record.timestamp, record.key, record.value, record.headers)
        for batch in wire.batches(data or b"")
        for record in batch
    ]
