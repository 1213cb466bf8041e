"""Validate topic names and patterns.

A valid name is safe to use in logs, paths and object keys. Patterns may also contain ``*`` (one
token) and ``>`` (all remaining tokens).
"""

import re
from typing import Final

from sprawl._native import pattern_matches
from sprawl.delivery.state.config import HISTORY_SUFFIX, SubscriptionConfig
from sprawl.errors import InvalidRequest
from sprawl.limits import TOPIC_BYTES_MAX
from sprawl.util.topic_names import TOPIC_NAME_REGEX

_TOPIC_PATTERN_REGEX: Final = re.compile(
    r"(?:[A-Za-z0-9_~-]+|\*)(?:\.(?:[A-Za-z0-9_~-]+|\*))*(?:\.>)?|>", re.ASCII
)
_RESTORED_SUFFIX: Final = re.compile(r"~restored-[a-z2-7]{13}$")


def check_topic_name(name: str, *, location: str = "") -> str:
    """Return ``name`` if it is valid, else raise InvalidRequest.

    ``location`` is the JSON pointer of the request field, reported in the error.
    """
    if len(name) > TOPIC_BYTES_MAX:
        raise _invalid(f"topic name of {len(name)} bytes exceeds {TOPIC_BYTES_MAX}", location)
    if TOPIC_NAME_REGEX.fullmatch(name) is None:
        raise _invalid(
            f"topic name {name[:64]!r} must be tokens of A-Z a-z 0-9 _ ~ - joined by dots",
            location,
        )
    return name


def is_pattern(name: str) -> bool:
    """Return True if ``name`` is a valid pattern with at least one wildcard."""
    has_wildcard = "*" in name or ">" in name
    return (
        has_wildcard
        and len(name) <= TOPIC_BYTES_MAX
        and _TOPIC_PATTERN_REGEX.fullmatch(name) is not None
    )


def literal_prefix(pattern: str) -> str:
    """Return the part of a pattern before its first wildcard."""
    return pattern.partition("*")[0].removesuffix(">")


def subscribed_names(topic: str) -> set[str]:
    """Return the names under which subscriptions read a topic that an undelete may have renamed."""
    return {topic, _RESTORED_SUFFIX.sub("", topic)}


def reads_topic(config: SubscriptionConfig, names: set[str], *, is_history: bool = False) -> bool:
    """Return True if a subscription reads the topic whose ``subscribed_names`` are ``names``."""
    if config.dead_letter in names:
        # Wildcards do not match a subscription's own dead-letter topic.
        return not names.isdisjoint(config.topics)
    patterns = (
        one
        for one in config.topics
        if not is_history or one in names or one.endswith(HISTORY_SUFFIX)
    )
    return any(pattern_matches(pattern, name) for pattern in patterns for name in names)


def _invalid(detail: str, location: str) -> InvalidRequest:
    return InvalidRequest(detail, code="invalid_topic", location=location)
