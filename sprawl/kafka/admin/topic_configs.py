"""Translate between Kafka's topic configs and the topic settings of the HTTP API.

The text of every config that a client sets is stored in ``kafka.hints``. The configs that have an
effect also become settings. If the HTTP API changes such a setting later, the setting takes
precedence over the stored text.
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

from sprawl.configs.setting import Setting
from sprawl.configs.topic import TOPIC_SETTINGS
from sprawl.kafka.admin.config_definitions import DEFINITIONS, LONG_MAX, list_items, parse_config
from sprawl.kafka.api import Fields
from sprawl.kafka.errors import ErrorCode
from sprawl.kafka.rejection import Rejected

_TIMESTAMP_BEFORE_MAX_CONFIG: Final = "message.timestamp.before.max.ms"
_TIMESTAMP_AFTER_MAX_CONFIG: Final = "message.timestamp.after.max.ms"
_MIN_LAG: Final = "min.compaction.lag.ms"
_MAX_LAG: Final = "max.compaction.lag.ms"

_SETTINGS: Final = {one.kafka: one for one in TOPIC_SETTINGS if one.kafka}
_DEFAULTS: Final = {name: str(DEFINITIONS[name].default) for name in _SETTINGS}


def overrides_of(settings: Fields) -> dict[str, str]:
    """Return the configs that are set on a topic with these settings."""
    overrides: dict[str, str] = {}
    for name, text in settings.get("kafka", {}).get("hints", {}).items():
        # The HTTP API stores any text as a hint.
        with suppress(Rejected):
            overrides[name] = parse_config(name, text)
    expected, defaults = _configs_to_settings(overrides), _configs_to_settings({})
    for name, setting in _SETTINGS.items():
        if (stored := setting.read(settings, defaults[name])) == expected[name]:
            continue
        if stored == defaults[name]:
            overrides.pop(name, None)
        else:
            overrides[name] = _to_text(setting, stored)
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
        _SETTINGS[name].write(body, new[name])
    if "retention.bytes" in touched:
        body["kafka"]["retention_bytes_is_minimum"] = bool(new["retention.bytes"])
    if "max.message.bytes" in touched:
        size = merged.get("max.message.bytes")
        body["kafka"]["max_batch_bytes"] = None if size is None else int(size)
    return body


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
    return {name: _from_text(setting, texts[name]) for name, setting in _SETTINGS.items()}


def _from_text(setting: Setting, text: str) -> object:
    """Convert a config's canonical text to the nearest valid value of its setting."""
    if setting.name == "cleanup_policy":
        return ",".join(sorted(list_items(text))) or "delete"
    if setting.base_type is not int:
        return text == "true" if setting.type is bool else text
    value, (minimum, maximum) = int(text), setting.bounds
    if value == LONG_MAX and setting.default is None:
        return None
    if setting.is_zero_unlimited:
        # Kafka uses -1 for no limit, and 0 for "keep nothing".
        if value < 0:
            return 0
        minimum = 1
    if setting.unit == "seconds":
        value = -(-value // 1000)  # Round up, so that nothing is removed earlier than requested.
    return min(max(value, minimum), maximum)


def _to_text(setting: Setting, value: Any) -> str:
    if setting.type is bool:
        return str(value).lower()
    if setting.is_zero_unlimited and value == 0:
        return "-1"
    return str(value * 1000 if setting.unit == "seconds" else value)
