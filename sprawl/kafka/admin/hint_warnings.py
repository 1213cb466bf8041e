"""Warn when a client sets a topic config or a replication factor that has no effect."""

import logging
from collections.abc import Mapping
from typing import Final

from sprawl.kafka.admin.config_definitions import DEFINITIONS
from sprawl.kafka.admin.placement import replicas_count
from sprawl.kafka.api import Call

_log: Final = logging.getLogger("sprawl.kafka")

# The hints from which a user expects another cost or guarantee. The others only tune Kafka's files.
_EFFECT_BY_PREFIX: Final = {
    "compression.": "batches keep the producer's codec",
    "flush.": "acks decides when data is synced",
    "local.retention.": "tiers are configured per node",
    "remote.": "tiers are configured per node",
    "unclean.": "only an operator can accept data loss",
}


def warn_about_hints(call: Call, topic: str, changes: Mapping[str, str | None]) -> None:
    """Log each stored config that differs from its default but is not applied."""
    for name, text in changes.items():
        for prefix, effect in _EFFECT_BY_PREFIX.items():
            if name.startswith(prefix) and text not in (None, DEFINITIONS[name].default):
                _warn(call, topic, f"{name}={text} has no effect; {effect}")


def warn_about_factor(call: Call, topic: str, factor: int) -> None:
    """Log a stored replication factor that is below the number of copies."""
    if 0 < factor < (copies := replicas_count(call)):
        _warn(
            call, topic, f"replication factor {factor} is only reported; {copies} copies are kept"
        )


def _warn(call: Call, topic: str, text: str) -> None:
    if not getattr(call.request, "validate_only", False):
        _log.warning("Topic %s: %s", topic, text, extra={"client": call.client_host})
