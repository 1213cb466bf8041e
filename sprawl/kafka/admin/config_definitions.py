"""The names, types, defaults and valid values of Kafka's topic and group configs."""

import re
from collections.abc import Callable
from enum import IntEnum
from typing import Final, NamedTuple

from sprawl import limits
from sprawl.kafka.errors import ErrorCode
from sprawl.kafka.rejection import Rejected

INT_MAX: Final = 2**31 - 1
LONG_MAX: Final = 2**63 - 1
SETTINGS_CONFIG: Final = "sprawl.settings"
"""A read-only config with a topic's HTTP settings as JSON. It is described only on request."""

_INTEGER: Final = re.compile(r"[+-]?[0-9]{1,19}")
_DECIMAL: Final = re.compile(r"[+-]?([0-9]{1,32}(\.[0-9]{0,32})?|\.[0-9]{1,32})([eE][+-]?[0-9]+)?")
_REPLICA: Final = re.compile(r"[0-9]+:[0-9]+")


class ConfigType(IntEnum):
    """The type of a value in a DescribeConfigs response."""

    BOOLEAN = 1
    STRING = 2
    INT = 3
    LONG = 5
    DOUBLE = 6
    LIST = 7


class Definition(NamedTuple):
    """One config. ``parse`` returns a value's canonical text or raises ValueError.

    ``synonym`` is the broker config that holds the default. A config without a ``default`` exists
    only in Kafka 3, and is described only while it is set.
    """

    type: ConfigType
    parse: Callable[[str], str]
    default: str | None
    synonym: str | None = None


def list_items(text: str) -> list[str]:
    """Split a comma-separated value into its distinct items."""
    return list(dict.fromkeys(filter(None, map(str.strip, text.split(",")))))


def _integer_parser(low: int, high: int) -> Callable[[str], str]:
    def parse(text: str) -> str:
        if not _INTEGER.fullmatch(text) or not low <= int(text) <= high:
            raise ValueError(f"an integer from {low} to {high}")
        return str(int(text))

    return parse


def _int_definition(default: int, low: int, synonym: str, high: int = INT_MAX) -> Definition:
    return Definition(ConfigType.INT, _integer_parser(low, high), str(default), synonym)


def _long_definition(default: int, low: int, synonym: str) -> Definition:
    return Definition(ConfigType.LONG, _integer_parser(low, LONG_MAX), str(default), synonym)


def _one_of(*choices: str) -> Callable[[str], str]:
    by_lower_case = {choice.lower(): choice for choice in choices}

    def parse(text: str) -> str:
        if text.lower() not in by_lower_case:
            raise ValueError(f"one of {', '.join(choices)}")
        return by_lower_case[text.lower()]

    return parse


def _boolean_definition(synonym: str | None = None, default: str | None = "false") -> Definition:
    return Definition(ConfigType.BOOLEAN, _one_of("true", "false"), default, synonym)


def _parse_cleanup_policy(text: str) -> str:
    if not {"compact", "delete"}.issuperset(items := list_items(text.lower())):
        raise ValueError("delete, compact, both or empty")
    return ",".join(items)


def _parse_ratio(text: str) -> str:
    if not _DECIMAL.fullmatch(text) or not 0 <= float(text) <= 1:
        raise ValueError("a number from 0 to 1")
    return str(float(text))


def _gzip_level(text: str) -> str:
    if (level := _integer_parser(-1, 9)(text)) == "0":
        raise ValueError("-1 or an integer from 1 to 9")
    return level


def _parse_throttled_replicas(text: str) -> str:
    if (items := list_items(text)) != ["*"] and not all(map(_REPLICA.fullmatch, items)):
        raise ValueError("* or a list of PARTITION:BROKER")
    return ",".join(items)


_parse_compression_type: Final = _one_of(
    "uncompressed", "zstd", "lz4", "snappy", "gzip", "producer"
)
_TIMESTAMP_TYPES: Final = _one_of("CreateTime", "LogAppendTime")
_ARRAY_BYTES_MAX: Final = INT_MAX - 8

DEFINITIONS: Final = {
    "cleanup.policy": Definition(
        ConfigType.LIST, _parse_cleanup_policy, "delete", "log.cleanup.policy"
    ),
    "compression.gzip.level": Definition(
        ConfigType.INT, _gzip_level, "-1", "compression.gzip.level"
    ),
    "compression.lz4.level": _int_definition(9, 1, "compression.lz4.level", 17),
    "compression.type": Definition(
        ConfigType.STRING, _parse_compression_type, "producer", "compression.type"
    ),
    "compression.zstd.level": _int_definition(3, -(2**17), "compression.zstd.level", 22),
    "delete.retention.ms": _long_definition(86_400_000, 0, "log.cleaner.delete.retention.ms"),
    "errors.deadletterqueue.group.enable": _boolean_definition(),
    "file.delete.delay.ms": _long_definition(60_000, 0, "log.segment.delete.delay.ms"),
    "flush.messages": _long_definition(LONG_MAX, 1, "log.flush.interval.messages"),
    "flush.ms": _long_definition(LONG_MAX, 0, "log.flush.interval.ms"),
    "follower.replication.throttled.replicas": Definition(
        ConfigType.LIST, _parse_throttled_replicas, ""
    ),
    "index.interval.bytes": _int_definition(4096, 0, "log.index.interval.bytes"),
    "leader.replication.throttled.replicas": Definition(
        ConfigType.LIST, _parse_throttled_replicas, ""
    ),
    "local.retention.bytes": _long_definition(-2, -2, "log.local.retention.bytes"),
    "local.retention.ms": _long_definition(-2, -2, "log.local.retention.ms"),
    "max.compaction.lag.ms": _long_definition(LONG_MAX, 1, "log.cleaner.max.compaction.lag.ms"),
    "max.decompressed.message.bytes": _int_definition(
        _ARRAY_BYTES_MAX, 1, "max.decompressed.message.bytes", _ARRAY_BYTES_MAX
    ),
    "max.message.bytes": _int_definition(limits.PAYLOAD_BYTES_MAX, 0, "message.max.bytes"),
    "message.downconversion.enable": _boolean_definition(default=None),
    "message.format.version": Definition(ConfigType.STRING, str, None),
    "message.timestamp.after.max.ms": _long_definition(
        LONG_MAX, 0, "log.message.timestamp.after.max.ms"
    ),
    "message.timestamp.before.max.ms": _long_definition(
        LONG_MAX, 0, "log.message.timestamp.before.max.ms"
    ),
    "message.timestamp.difference.max.ms": Definition(
        ConfigType.LONG, _integer_parser(0, LONG_MAX), None
    ),
    "message.timestamp.type": Definition(
        ConfigType.STRING, _TIMESTAMP_TYPES, "CreateTime", "log.message.timestamp.type"
    ),
    "min.cleanable.dirty.ratio": Definition(
        ConfigType.DOUBLE, _parse_ratio, "0.5", "log.cleaner.min.cleanable.ratio"
    ),
    "min.compaction.lag.ms": _long_definition(0, 0, "log.cleaner.min.compaction.lag.ms"),
    "min.insync.replicas": _int_definition(1, 1, "min.insync.replicas"),
    "preallocate": _boolean_definition("log.preallocate"),
    "remote.copy.lag.bytes": _long_definition(-1, -1, "log.remote.copy.lag.bytes"),
    "remote.copy.lag.ms": _long_definition(0, -1, "log.remote.copy.lag.ms"),
    "remote.log.copy.disable": _boolean_definition(),
    "remote.log.delete.on.disable": _boolean_definition(),
    "remote.storage.enable": _boolean_definition(),
    "retention.bytes": _long_definition(-1, -LONG_MAX - 1, "log.retention.bytes"),
    "retention.ms": _long_definition(-1, -1, "log.retention.ms"),
    # Kafka 4 requires 1 MiB. This is the minimum of Kafka 3, whose topics can be mirrored.
    "segment.bytes": _int_definition(2**30, 14, "log.segment.bytes"),
    "segment.index.bytes": _int_definition(10 * 2**20, 4, "log.index.size.max.bytes"),
    "segment.jitter.ms": _long_definition(0, 0, "log.roll.jitter.ms"),
    "segment.ms": _long_definition(604_800_000, 1, "log.roll.ms"),
    "unclean.leader.election.enable": _boolean_definition("unclean.leader.election.enable"),
}

GROUP_DEFINITIONS: Final = {
    "consumer.heartbeat.interval.ms": _int_definition(
        limits.GROUP_HEARTBEAT_S * 1000,
        limits.GROUP_HEARTBEAT_MS_MIN,
        "group.consumer.heartbeat.interval.ms",
        limits.GROUP_SESSION_S_MAX * 1000,
    ),
    "consumer.session.timeout.ms": _int_definition(
        limits.GROUP_CONSUMER_SESSION_S * 1000,
        limits.GROUP_SESSION_S_MIN * 1000,
        "group.consumer.session.timeout.ms",
        limits.GROUP_SESSION_S_MAX * 1000,
    ),
}


def parse_config(name: str, text: str | None) -> str:
    """Return the canonical text of a topic config's value. Raises Rejected."""
    if name not in DEFINITIONS:
        raise Rejected(ErrorCode.invalid_config, f"unknown topic config name: {name[:64]!r}")
    return _parse(name, DEFINITIONS[name], text)


def parse_group_config(name: str, text: str | None) -> str:
    """Return the canonical text of a group config's value. Raises Rejected."""
    if name not in GROUP_DEFINITIONS:
        detail = f"unsupported group config {name[:64]!r}; use {' or '.join(GROUP_DEFINITIONS)}"
        raise Rejected(ErrorCode.invalid_config, detail)
    return _parse(name, GROUP_DEFINITIONS[name], text)


def _parse(name: str, definition: Definition, text: str | None) -> str:
    if text is None:
        raise Rejected(ErrorCode.invalid_config, f"{name} is null; give a value or omit the config")
    try:
        return definition.parse(text.strip())
    except ValueError as error:
        detail = f"{name} must be {error}, not {text[:64]!r}"
        raise Rejected(ErrorCode.invalid_config, detail) from error
