"""Translate between Kafka's topic configs and the topic settings of the HTTP API.

The text of every config that a client sets is stored in ``kafka.hints``. The configs that have an
effect also become settings. If the HTTP API changes such a setting later, the setting takes
precedence over the stored text.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple

from sprawl.features import Feature
from sprawl.kafka.admin.config_definitions import DEFINITIONS, LONG_MAX, list_items, parse_config
from sprawl.kafka.admin.placement import replicas_count
from sprawl.kafka.api import Call, Fields
from sprawl.kafka.errors import ErrorCode
from sprawl.kafka.rejection import Rejected
from sprawl.limits import PAYLOAD_BYTES_MAX, TTL_S_MAX

_BYTES_MAX: Final = (1 << 53) - 1
_TIMESTAMP_BEFORE_MAX_CONFIG: Final = "message.timestamp.before.max.ms"
_TIMESTAMP_AFTER_MAX_CONFIG: Final = "message.timestamp.after.max.ms"
_MIN_LAG: Final = "min.compaction.lag.ms"
_MAX_LAG: Final = "max.compaction.lag.ms"


class _Setting(NamedTuple):
    # The field of the HTTP API. A dot separates it from the object that contains it.
    field: str
    from_text: Callable[[str], object]
    to_text: Callable[[Any], object] = str


def _parse_ms_as_seconds(text: str) -> int:
    # Round up, so that nothing is removed earlier than requested.
    return min(-(-int(text) // 1000), TTL_S_MAX)


def _seconds_to_ms(seconds: int) -> int:
    return seconds * 1000


def _parse_optional_limit(text: str) -> int | None:
    return None if int(text) == LONG_MAX else int(text)


# For retention, Kafka uses -1 for no limit and 0 for "keep nothing". Sprawl uses 0 for no limit.
_SETTINGS: Final = {
    "cleanup.policy": _Setting(
        "cleanup_policy", lambda text: ",".join(sorted(list_items(text))) or "delete"
    ),
    "retention.ms": _Setting(
        "retention.age_s",
        lambda text: 0 if int(text) < 0 else max(1, _parse_ms_as_seconds(text)),
        lambda seconds: seconds * 1000 or -1,
    ),
    "retention.bytes": _Setting(
        "retention.bytes",
        lambda text: 0 if int(text) < 0 else min(max(1, int(text)), _BYTES_MAX),
        lambda size: size or -1,
    ),
    "delete.retention.ms": _Setting("tombstone_retention_s", _parse_ms_as_seconds, _seconds_to_ms),
    _MIN_LAG: _Setting("min_compaction_lag_s", _parse_ms_as_seconds, _seconds_to_ms),
    _MAX_LAG: _Setting(
        "kafka.max_compaction_lag_s",
        lambda text: _parse_optional_limit(text) and _parse_ms_as_seconds(text),
        _seconds_to_ms,
    ),
    "max.message.bytes": _Setting(
        "max_message_bytes", lambda text: min(max(1, int(text)), PAYLOAD_BYTES_MAX)
    ),
    "message.timestamp.type": _Setting("kafka.timestamp_type", str),
    _TIMESTAMP_BEFORE_MAX_CONFIG: _Setting("kafka.timestamp_before_max_ms", _parse_optional_limit),
    _TIMESTAMP_AFTER_MAX_CONFIG: _Setting("kafka.timestamp_after_max_ms", _parse_optional_limit),
    "min.insync.replicas": _Setting("kafka.min_insync_replicas", int),
}
_DEFAULTS: Final = {name: str(DEFINITIONS[name].default) for name in _SETTINGS}

# The hints that 0.2.0 accepts with any value, without storing them.
_HINTS_OF_0_2: Final = (
    *("segment.", "flush.", "index.interval.bytes", "file.delete.delay.ms", "preallocate"),
    "min.cleanable.dirty.ratio",
)


def overrides_of(settings: Fields) -> dict[str, str]:
    """Return the configs that are set on a topic with these settings."""
    overrides: dict[str, str] = {}
    for name, text in settings.get("kafka", {}).get("hints", {}).items():
        # The HTTP API stores any text as a hint.
        with suppress(Rejected):
            overrides[name] = parse_config(name, text)
    expected, defaults = _configs_to_settings(overrides), _configs_to_settings({})
    for name, setting in _SETTINGS.items():
        parent, _, field = setting.field.rpartition(".")
        stored = (settings.get(parent, {}) if parent else settings).get(field)
        if (stored := defaults[name] if stored is None else stored) == expected[name]:
            continue
        if stored == defaults[name]:
            overrides.pop(name, None)
        else:
            overrides[name] = str(setting.to_text(stored))
    return overrides


def to_settings(overrides: Mapping[str, str], changes: Mapping[str, str | None]) -> Fields:
    """Return the body of the topic PUT that applies ``changes``, where None deletes a config.

    The values must come from ``parse_config``. Raises Rejected if they contradict each other.
    """
    merged = {name: text for name, text in {**overrides, **changes}.items() if text is not None}
    lag_min, lag_max = (int(merged.get(name, _DEFAULTS[name])) for name in (_MIN_LAG, _MAX_LAG))
    if lag_min > lag_max:
        detail = f"{_MIN_LAG} ({lag_min}) must not exceed {_MAX_LAG} ({lag_max})"
        raise Rejected(ErrorCode.invalid_config, detail)
    old, new = _configs_to_settings(overrides), _configs_to_settings(merged)
    # Untouched settings are omitted, so that concurrent changes to them are not overwritten.
    touched = [name for name in _SETTINGS if name in changes or old[name] != new[name]]
    hints = {name: text for name, text in changes.items() if name in DEFINITIONS}
    body: Fields = {"kafka": {"hints": hints | {name: merged.get(name) for name in touched}}}
    for name in touched:
        parent, _, field = _SETTINGS[name].field.rpartition(".")
        (body.setdefault(parent, {}) if parent else body)[field] = new[name]
    if "retention.bytes" in touched:
        body["kafka"]["retention_bytes_is_minimum"] = bool(new["retention.bytes"])
    if "max.message.bytes" in touched:
        size = merged.get("max.message.bytes")
        body["kafka"]["max_batch_bytes"] = None if size is None else int(size)
    return body


def supported_settings(call: Call, body: Fields) -> Fields:
    """Return the part of a PUT body that every member can store. Raises Rejected."""
    if not call.node.view.cluster.supports(Feature.KAFKA_CONFIGS):
        return settings_during_upgrade(body, replicas_count(call))
    return body


def settings_during_upgrade(body: Fields, replicas: int) -> Fields:
    """Reduce a PUT body to what 0.2.0 stores. Raises Rejected for a config that 0.2.0 rejects."""
    for name, text in body["kafka"]["hints"].items():
        is_satisfied = text in (None, DEFINITIONS[name].default) or (
            name == "min.insync.replicas" and int(text) <= replicas // 2 + 1
        )
        is_stored = name in _SETTINGS and not _SETTINGS[name].field.startswith("kafka.")
        if not (is_satisfied or is_stored or name.startswith(_HINTS_OF_0_2)):
            detail = (
                f"{name}={text[:64]} is not available while a node runs 0.2.0; upgrade it first"
            )
            raise Rejected(ErrorCode.invalid_config, detail)
    return {field: value for field, value in body.items() if field != "kafka"}


def _configs_to_settings(overrides: Mapping[str, str]) -> dict[str, object]:
    """Return the value of the setting behind each config that has one."""
    texts = {**_DEFAULTS, **overrides}
    if (difference := texts.get("message.timestamp.difference.max.ms")) is not None:
        texts |= {
            name: difference
            for name in (_TIMESTAMP_BEFORE_MAX_CONFIG, _TIMESTAMP_AFTER_MAX_CONFIG)
            if texts[name] == _DEFAULTS[name]
        }
    if not texts["cleanup.policy"]:
        # A topic without a policy keeps everything.
        texts |= {"retention.ms": "-1", "retention.bytes": "-1"}
    return {name: setting.from_text(texts[name]) for name, setting in _SETTINGS.items()}
