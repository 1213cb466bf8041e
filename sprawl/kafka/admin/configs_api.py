"""Handle DescribeConfigs, AlterConfigs and IncrementalAlterConfigs."""

from collections import Counter
from collections.abc import Collection
from typing import Any, Final, NamedTuple

from sprawl import limits
from sprawl.broker.pacing import paced
from sprawl.kafka.admin import topic_configs
from sprawl.kafka.admin.topic_client import TopicClient, topic_outcome
from sprawl.kafka.admin.topic_configs import POLICY, ConfigType, config_entry, list_items
from sprawl.kafka.admin.topics_api import replicas_count
from sprawl.kafka.api import Call, Fields
from sprawl.kafka.errors import ErrorCode
from sprawl.kafka.rejection import Rejected

_TOPIC: Final = 2
_BROKER: Final = 4
_SET, _DELETE, _APPEND, _SUBTRACT = range(4)


class _Resource(NamedTuple):
    resource_type: int
    resource_name: str


async def describe_configs(call: Call) -> Fields:
    """Return the configuration of topics, and the fixed defaults and limits of brokers."""
    # Clients look results up by resource, so a repeated one is described once.
    keys: dict[_Resource, set[str] | None] = {}
    for one in call.request.resources:
        known = keys.setdefault(resource := _resource(one), set())
        if known is not None and one.configuration_keys:
            known.update(one.configuration_keys)
        else:
            keys[resource] = None
    results = [
        resource._asdict() | await topic_outcome(_describe(call, resource, wanted))
        async for resource, wanted in paced(keys.items())
    ]
    return {"results": results}


async def alter_configs(call: Call, *, is_incremental: bool) -> Fields:
    """Change topics' configuration. Unless ``is_incremental``, omitted values are reset."""
    base = {} if is_incremental else topic_configs.DEFAULTS
    counts = Counter(map(_resource, call.request.resources))

    async def alter(request: Any) -> None:
        if counts[_resource(request)] > 1:
            detail = "the request names the resource more than once"
            raise Rejected(ErrorCode.invalid_request, detail)
        await _alter(call, request, base)

    requests = {_resource(one): one for one in call.request.resources}
    results = [
        resource._asdict() | await topic_outcome(alter(one))
        async for resource, one in paced(requests.items())
    ]
    return {"responses": results}


def _resource(request: Any) -> _Resource:
    return _Resource(request.resource_type, request.resource_name)


async def _describe(call: Call, resource: _Resource, wanted: Collection[str] | None) -> Fields:
    if resource.resource_type == _TOPIC:
        settings = await TopicClient(call, resource.resource_name).config()
        entries = topic_configs.describe(settings, settings["replicas"])
    elif resource.resource_type != _BROKER:
        raise Rejected(ErrorCode.invalid_request, "only topics and brokers have a configuration")
    elif not resource.resource_name:
        # An empty name asks for the cluster-wide overrides.
        entries = []
    elif any(resource.resource_name == str(one.id) for one in call.brokers.live()):
        entries = _broker_entries(call)
    else:
        detail = f"no broker has the id {resource.resource_name[:64]!r}"
        raise Rejected(ErrorCode.invalid_request, detail)
    if call.request.include_synonyms:
        entries = [one | {"synonyms": [one | {"source": one["config_source"]}]} for one in entries]
    return {"configs": [one for one in entries if wanted is None or one["name"] in wanted]}


def _broker_entries(call: Call) -> list[Fields]:
    numbers = {
        "default.replication.factor": replicas_count(call),
        "group.initial.rebalance.delay.ms": int(limits.GROUP_INITIAL_DELAY_S * 1000),
        "group.max.session.timeout.ms": limits.GROUP_SESSION_S_MAX * 1000,
        "group.max.size": limits.GROUP_MEMBERS_MAX,
        "group.min.session.timeout.ms": limits.GROUP_SESSION_S_MIN * 1000,
        "message.max.bytes": limits.PAYLOAD_BYTES_MAX,
        "num.partitions": call.node.view.settings.kafka_num_partitions,
        "offset.metadata.max.bytes": limits.OFFSET_METADATA_BYTES_MAX,
    }
    return [config_entry(name, str(value), ConfigType.INT) for name, value in numbers.items()]


async def _alter(call: Call, resource: Any, base: dict[str, str]) -> None:
    if resource.resource_type != _TOPIC:
        detail = "only topics can be reconfigured; a node takes its settings from flags"
        raise Rejected(ErrorCode.invalid_request, detail)
    topic = TopicClient(call, resource.resource_name)
    topic.require_admin()
    current = await topic.config()
    changes = {one.name: _new_value(one, current["cleanup_policy"]) for one in resource.configs}
    if len(changes) < len(resource.configs):
        raise Rejected(ErrorCode.invalid_request, "the request names a config more than once")
    await topic.put("update", topic_configs.to_settings({**base, **changes}, current["replicas"]))


def _new_value(change: Any, policy: str) -> str | None:
    operation = getattr(change, "config_operation", _SET)
    if operation == _DELETE:
        return None
    if change.value is None or operation not in (_SET, _APPEND, _SUBTRACT):
        detail = f"config {change.name[:64]!r} has no value or an unknown operation"
        raise Rejected(ErrorCode.invalid_request, detail)
    if operation == _SET:
        return str(change.value)
    if change.name != POLICY:
        raise Rejected(ErrorCode.invalid_config, f"config {change.name[:64]!r} is not a list")
    current, given = list_items(policy), list_items(change.value)
    return ",".join(current | given if operation == _APPEND else current - given)
