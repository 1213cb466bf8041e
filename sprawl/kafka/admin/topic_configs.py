"""Translate between Kafka's topic configuration and the topic settings of the HTTP API."""

import re
from collections.abc import Callable, Mapping
from enum import IntEnum
from typing import Any, Final, NamedTuple

from sprawl.kafka.api import Fields
from sprawl.kafka.errors import ErrorCode
from sprawl.kafka.rejection import Rejected
from sprawl.limits import PAYLOAD_BYTES_MAX, TTL_S_MAX

POLICY: Final = "cleanup.policy"

_INTEGER: Final = re.compile(r"[+-]?[0-9]{1,19}")
_BYTES_MAX: Final = (1 << 53) - 1
_TOPIC_SOURCE: Final = 1
_DEFAULT_SOURCE: Final = 5


class ConfigType(IntEnum):
    """The type of a value in a DescribeConfigs response."""

    BOOLEAN = 1
    STRING = 2
    INT = 3
    LONG = 5
    LIST = 7


def _integer(text: str, minimum: int) -> int:
    if not _INTEGER.fullmatch(text) or int(text) < minimum:
        raise ValueError(f"a whole number of at least {minimum}")
    return int(text)


def _seconds(text: str) -> int:
    # Round up, so that nothing is removed earlier than requested.
    return min(-(-_integer(text, 0) // 1000), TTL_S_MAX)


def _retention_seconds(text: str) -> int:
    # Kafka uses -1 for no limit and 0 for "keep nothing". Sprawl uses 0 for no limit.
    return 0 if _integer(text, -1) < 0 else max(1, _seconds(text))


def _retention_bytes(text: str) -> int:
    return 0 if _integer(text, -1) < 0 else min(max(1, int(text)), _BYTES_MAX)


def _message_bytes(text: str) -> int:
    if _integer(text, 1) > PAYLOAD_BYTES_MAX:
        raise ValueError(f"at most {PAYLOAD_BYTES_MAX}")
    return int(text)


def list_items(text: str) -> set[str]:
    """Split a comma-separated configuration value."""
    return {item.strip().lower() for item in text.split(",")} - {""}


def _policy(text: str) -> str:
    if not set() < list_items(text) <= {"compact", "delete"}:
        raise ValueError("delete, compact or both")
    return ",".join(sorted(list_items(text)))


class _Setting(NamedTuple):
    # The field of the HTTP API. A dot separates it from the object that contains it.
    field: str
    default: str
    parse: Callable[[str], object]
    show: Callable[[Any], object] = str
    type: ConfigType = ConfigType.LONG


_SETTINGS: Final = {
    POLICY: _Setting("cleanup_policy", "delete", _policy, type=ConfigType.LIST),
    "retention.ms": _Setting("retention.age_s", "-1", _retention_seconds, lambda s: s * 1000 or -1),
    "retention.bytes": _Setting("retention.bytes", "-1", _retention_bytes, lambda size: size or -1),
    "delete.retention.ms": _Setting(
        "tombstone_retention_s", "86400000", _seconds, lambda s: s * 1000
    ),
    "min.compaction.lag.ms": _Setting("min_compaction_lag_s", "0", _seconds, lambda s: s * 1000),
    "max.message.bytes": _Setting(
        "max_message_bytes", str(PAYLOAD_BYTES_MAX), _message_bytes, type=ConfigType.INT
    ),
}

_FIXED: Final = {
    "compression.type": ("producer", ConfigType.STRING),
    "message.timestamp.type": ("CreateTime", ConfigType.STRING),
    "unclean.leader.election.enable": ("false", ConfigType.BOOLEAN),
}
_MIN_IN_SYNC: Final = "min.insync.replicas"

# These tune Kafka's files and cleaner, and promise nothing about the data. Frameworks set them.
_TUNING: Final = frozenset(
    {
        *("segment.bytes", "segment.ms", "segment.jitter.ms", "segment.index.bytes"),
        *("index.interval.bytes", "file.delete.delay.ms", "preallocate"),
        *("flush.messages", "flush.ms", "min.cleanable.dirty.ratio"),
    }
)

DEFAULTS: Final = {name: setting.default for name, setting in _SETTINGS.items()}
"""The default of each configuration that can be changed."""


def to_settings(configs: Mapping[str, str | None], replicas: int) -> Fields:
    """Return the body of a topic PUT. A value of None restores the default. Raises Rejected."""
    body: Fields = {}
    for name, given in configs.items():
        try:
            if (setting := _SETTINGS.get(name)) is None:
                _check_unchangeable(name, given, replicas)
                continue
            value = setting.parse(setting.default if given is None else given.strip())
        except ValueError as error:
            detail = f"{name} must be {error}, not {str(given)[:64]!r}"
            raise Rejected(ErrorCode.invalid_config, detail) from error
        parent, _, field = setting.field.rpartition(".")
        (body.setdefault(parent, {}) if parent else body)[field] = value
    return body


def describe(settings: Fields, replicas: int) -> list[Fields]:
    """Return the configuration entries of a topic. Missing settings have their default."""
    entries = [config_entry(name, *fixed) for name, fixed in _FIXED.items()]
    entries.append(config_entry(_MIN_IN_SYNC, str(_majority(replicas)), ConfigType.INT))
    for name, setting in _SETTINGS.items():
        parent, _, field = setting.field.rpartition(".")
        stored = (settings.get(parent, {}) if parent else settings).get(field)
        value = setting.default if stored is None else str(setting.show(stored))
        source = _DEFAULT_SOURCE if value == setting.default else _TOPIC_SOURCE
        entry = config_entry(name, value, setting.type)
        entries.append(entry | {"read_only": False, "config_source": source})
    return sorted(entries, key=lambda entry: entry["name"])


def config_entry(name: str, value: str, kind: ConfigType) -> Fields:
    """Return a read-only entry of a DescribeConfigs response."""
    return {
        "name": name,
        "value": value,
        "read_only": True,
        "config_source": _DEFAULT_SOURCE,
        "config_type": int(kind),
    }


def _majority(replicas: int) -> int:
    return replicas // 2 + 1


def _check_unchangeable(name: str, given: str | None, replicas: int) -> None:
    """Accept a configuration that Sprawl already satisfies."""
    if name in _FIXED:
        if given is not None and given.strip().lower() != _FIXED[name][0].lower():
            raise ValueError(_FIXED[name][0])
    elif name == _MIN_IN_SYNC:
        if given is not None and _integer(given.strip(), 1) > _majority(replicas):
            raise ValueError(f"at most {_majority(replicas)} (a majority of the replicas)")
    elif name not in _TUNING:
        detail = f"topic config {name[:64]!r} is not supported; use {', '.join(_SETTINGS)}"
        raise Rejected(ErrorCode.invalid_config, detail)
