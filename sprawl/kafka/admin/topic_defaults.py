"""Present the node's defaults for new topics as Kafka's static broker configs.

A topic copies the defaults when it is created, whereas a Kafka topic follows its broker. A limit that
differs from the current default is therefore described as the topic's own.
"""

import math
from collections.abc import Mapping

from sprawl.kafka.admin.topic_configs import overrides_of, to_settings
from sprawl.kafka.api import Call, Fields


def configured_defaults(call: Call) -> dict[str, str]:
    """Return the defaults that the operator has set, by the name of their topic config."""
    settings = call.node.view.settings
    values = {
        "retention.ms": math.ceil(settings.default_retention_age_s) * 1000,
        "retention.bytes": settings.default_retention_bytes,
    }
    return {name: str(value) for name, value in values.items() if value}


def inherited_defaults(call: Call, configs: Mapping[str, str | None]) -> dict[str, str]:
    """Return the configured defaults that apply to a topic with these configs."""
    return configured_defaults(call) if configs.get("cleanup.policy") in (None, "delete") else {}


def own_configs(call: Call, settings: Fields) -> dict[str, str]:
    """Return the configs that a client has set on a topic, or that differ from its defaults."""
    configs, hints = overrides_of(settings), settings.get("kafka", {}).get("hints", {})
    for name, default in inherited_defaults(call, configs).items():
        if configs.setdefault(name, "-1") == default and name not in hints:
            del configs[name]
    return configs


def settings_with_defaults(
    call: Call, overrides: Mapping[str, str], changes: Mapping[str, str | None]
) -> Fields:
    """Like ``to_settings``, but a deleted config returns to the configured default."""
    body = to_settings(overrides, changes)
    for name, default in inherited_defaults(call, {**overrides, **changes}).items():
        if name in changes and changes[name] is None:
            body["retention"] |= to_settings({}, {name: default})["retention"]
    return body
