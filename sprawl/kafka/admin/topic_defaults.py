"""Present the node's defaults for new topics as Kafka's static broker configs.

A topic copies the defaults when it is created, whereas a Kafka topic follows its broker. A limit that
differs from the current default is therefore described as the topic's own, and the absence of a limit
as Kafka's built-in default.
"""

import math
from collections.abc import Mapping

from sprawl.kafka.admin.config_definitions import list_items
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
    """Return the configured defaults that a new topic with these configs gets."""
    return configured_defaults(call) if configs.get("cleanup.policy") in (None, "delete") else {}


def split_configs(call: Call, settings: Fields) -> tuple[dict[str, str], dict[str, str]]:
    """Return a topic's own configs, and the configured defaults that apply to it."""
    own, hints = overrides_of(settings), settings.get("kafka", {}).get("hints", {})
    defaults = configured_defaults(call) if _enforces_retention(own) else {}
    inherited = {name: text for name, text in defaults.items() if name in own}
    for name, default in inherited.items():
        if own[name] == default and name not in hints:
            del own[name]
    return own, inherited


def settings_with_defaults(
    call: Call, overrides: Mapping[str, str], changes: Mapping[str, str | None]
) -> Fields:
    """Like ``to_settings``, but apply the configured defaults as a new topic would get them.

    This affects a config that is deleted, or that is not set while ``delete`` is added to or
    removed from the cleanup policy. Other policy changes keep the limits, as in Kafka.
    """
    merged = {**overrides, **changes}
    if _enforces_retention(overrides) != _enforces_retention(merged):
        changes = {**dict.fromkeys(configured_defaults(call).keys() - overrides.keys()), **changes}
    body = to_settings(overrides, changes)
    for name, default in inherited_defaults(call, merged).items():
        if name in changes and changes[name] is None:
            body["retention"] |= to_settings({}, {name: default})["retention"]
    return body


def _enforces_retention(configs: Mapping[str, str | None]) -> bool:
    policy = configs.get("cleanup.policy")
    return policy is None or "delete" in list_items(policy)
