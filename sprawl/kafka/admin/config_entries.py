"""Build the entries that describe the configs of a topic, a group or a broker."""

from collections.abc import Mapping
from functools import lru_cache
from typing import Final

import msgspec

from sprawl import limits
from sprawl.cluster.addresses import format_address
from sprawl.kafka.admin.config_definitions import (
    DEFINITIONS,
    GROUP_DEFINITIONS,
    INT_MAX,
    SETTINGS_CONFIG,
    ConfigType,
    Definition,
)
from sprawl.kafka.admin.placement import replicas_count
from sprawl.kafka.admin.topic_defaults import configured_defaults
from sprawl.kafka.api import Call, Fields
from sprawl.kafka.brokers import Broker
from sprawl.security import rights

_TOPIC_SOURCE: Final = 1
_STATIC_BROKER_SOURCE: Final = 4
_DEFAULT_SOURCE: Final = 5
_GROUP_SOURCE: Final = 8
_TYPES: Final = {bool: ConfigType.BOOLEAN, int: ConfigType.INT, str: ConfigType.STRING}

# A config's name, value and source.
_Synonym = tuple[str, str, int]


def topic_entries(
    overrides: Mapping[str, str], inherited: Mapping[str, str], replicas: int
) -> list[Fields]:
    """Describe every topic config. ``inherited`` has the configured defaults that apply."""
    return _resource_entries(_topic_definitions(replicas), inherited, overrides, _TOPIC_SOURCE)


def settings_entry(settings: Fields) -> Fields:
    """Describe the settings that have no Kafka config, for a mirror's copier."""
    text = msgspec.json.encode({name: one for name, one in settings.items() if name != "kafka"})
    return _entry(
        SETTINGS_CONFIG, ConfigType.STRING, (SETTINGS_CONFIG, text.decode(), _TOPIC_SOURCE)
    )


def group_entries(overrides: Mapping[str, str]) -> list[Fields]:
    """Describe every group config."""
    return _resource_entries(GROUP_DEFINITIONS, {}, overrides, _GROUP_SOURCE)


def _resource_entries(
    definitions: Mapping[str, Definition],
    configured: Mapping[str, str],
    overrides: Mapping[str, str],
    source: int,
) -> list[Fields]:
    """Describe the configs of one resource. Synonyms are in order of precedence."""
    entries = (
        _resource_entry(name, definition, configured.get(name), overrides.get(name), source)
        for name, definition in definitions.items()
    )
    return list(filter(None, entries))


@lru_cache(maxsize=256)
def _resource_entry(
    name: str, definition: Definition, configured: str | None, override: str | None, source: int
) -> Fields | None:
    """Describe one config, unless it has no value. The caller must not change the result.

    Resources share their entries, because the garbage collector would block the event loop while it
    scans those of thousands of topics.
    """
    own = [] if override is None else [(name, override, source)]
    inherited = _broker_synonyms(name, definition, configured)
    if not (own or inherited):
        return None
    entry = _entry(name, definition.type, (own + inherited)[0])
    synonyms = _synonyms(own + inherited if definition.synonym else own)
    return entry | {"read_only": False, "synonyms": synonyms}


def _broker_synonyms(name: str, definition: Definition, configured: str | None) -> list[_Synonym]:
    """Return the broker's values for a config, in order of precedence."""
    values = (configured, _STATIC_BROKER_SOURCE), (definition.default, _DEFAULT_SOURCE)
    synonym = definition.synonym or name
    return [(synonym, value, source) for value, source in values if value is not None]


def broker_entries(call: Call, broker: Broker) -> list[Fields]:
    """Describe the defaults and limits of a broker, under Kafka's names. All are read-only."""
    view, replicas = call.node.view, replicas_count(call)
    fixed = {
        "delete.topic.enable": True,
        "group.initial.rebalance.delay.ms": int(limits.GROUP_INITIAL_DELAY_S * 1000),
        "group.max.session.timeout.ms": limits.GROUP_SESSION_S_MAX * 1000,
        "group.max.size": limits.GROUP_MEMBERS_MAX,
        "group.min.session.timeout.ms": limits.GROUP_SESSION_S_MIN * 1000,
        "log.cleaner.enable": True,
        "log.retention.hours": -1,
        "offset.metadata.max.bytes": limits.OFFSET_METADATA_BYTES_MAX,
        "offsets.retention.minutes": INT_MAX,
    }
    configured: dict[str, object] = {
        "advertised.listeners": _advertised_listeners(call, broker),
        "auto.create.topics.enable": view.auto_create_topics,
        "broker.id": broker.id,
        "default.replication.factor": replicas,
        "node.id": broker.id,
        "num.partitions": view.settings.kafka_num_partitions,
        "offsets.topic.replication.factor": replicas,
    }
    if broker.rack is not None:
        configured["broker.rack"] = broker.rack
    if broker == call.brokers.local and rights.may_monitor(call.principal):
        configured["log.dirs"] = view.disk_path
    entries = [
        _entry(name, _TYPES[type(value)], (name, _format_value(value), source))
        for source, values in ((_DEFAULT_SOURCE, fixed), (_STATIC_BROKER_SOURCE, configured))
        for name, value in values.items()
    ]
    defaults = configured_defaults(call)
    for name, definition in (_topic_definitions(replicas) | GROUP_DEFINITIONS).items():
        synonyms = _broker_synonyms(name, definition, defaults.get(name))
        if definition.synonym and synonyms:
            entry = _entry(definition.synonym, definition.type, synonyms[0])
            entries.append(entry | {"synonyms": _synonyms(synonyms)})
    return sorted(entries, key=lambda entry: entry["name"])


def _advertised_listeners(call: Call, broker: Broker) -> str:
    """Return all listeners of this node, or another broker's address on the caller's listener."""
    addresses = {call.brokers.listener: format_address(broker.host, broker.port)}
    if broker == call.brokers.local:
        addresses = {one: one.advertised for one in call.node.view.kafka_listeners}
    return ",".join(f"{one.name or one.protocol}://{address}" for one, address in addresses.items())


def _topic_definitions(replicas: int) -> dict[str, Definition]:
    # A write with acks=all always needs a majority.
    majority = DEFINITIONS["min.insync.replicas"]._replace(default=str(replicas // 2 + 1))
    return DEFINITIONS | {"min.insync.replicas": majority}


def _format_value(value: object) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)


def _entry(name: str, kind: ConfigType, effective: _Synonym) -> Fields:
    _, value, source = effective
    return {
        "name": name,
        "value": value,
        "read_only": True,
        "config_source": source,
        "config_type": int(kind),
        "synonyms": _synonyms([effective]),
    }


def _synonyms(synonyms: list[_Synonym]) -> list[Fields]:
    return [{"name": name, "value": value, "source": source} for name, value, source in synonyms]
