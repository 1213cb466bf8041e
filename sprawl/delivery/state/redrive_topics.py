"""Name the private topics that a subscription gets with its first redrive or its first step.

The engine places them in the subscription's own slot (``redrive_slot`` in ``ids.rs``), rejects
client publishes to them, and never matches them with a wildcard.
"""

import re
from typing import Final, NamedTuple

from sprawl.common.model import REDRIVE_CHECKPOINTS_SUFFIX, REDRIVE_TOPIC_PREFIX, STEPS_TOPIC_SUFFIX
from sprawl.errors import InvalidRequest

_REDRIVE_TOPIC_REGEX: Final = re.compile(re.escape(REDRIVE_TOPIC_PREFIX) + "[0-9a-fA-F]{19}")


class RedriveTopics(NamedTuple):
    """The topics of redriven messages, of a redrive's checkpoints, and of the steps of jobs."""

    copies: str
    checkpoints: str
    steps: str


def redrive_topics(slot: int, subscription_id: int) -> RedriveTopics:
    """Return the topic names for the subscription with this owner slot and id."""
    copies = f"{REDRIVE_TOPIC_PREFIX}{slot:03x}{subscription_id:016x}"
    return RedriveTopics(copies, copies + REDRIVE_CHECKPOINTS_SUFFIX, copies + STEPS_TOPIC_SUFFIX)


def is_redrive_topic(name: str) -> bool:
    """Return True if ``name`` is private to a subscription."""
    return _REDRIVE_TOPIC_REGEX.match(name) is not None


def is_steps_topic(name: str) -> bool:
    """Return True if ``name`` is the topic with a subscription's steps."""
    return name.endswith(STEPS_TOPIC_SUFFIX) and is_redrive_topic(name)


def reject_redrive_topic(name: str, *, location: str = "") -> None:
    """Raise InvalidRequest for a private topic. ``location`` points to the request field."""
    if is_redrive_topic(name):
        detail = f"topic {name} is reserved for redrives"
        raise InvalidRequest(detail, code="invalid_topic", location=location)


def subscription_id_of(name: str) -> int:
    """Return the id of the subscription that a private topic belongs to."""
    return int(name.split(".")[1][3:19], 16)
