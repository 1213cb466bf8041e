"""The state of a node on which a principal's rights also depend."""

from collections.abc import Sequence
from typing import Final, NamedTuple, Protocol, cast

from msgspec import Struct


class KnownSubscription(NamedTuple):
    """The inputs of a subscription's access check. ``creator`` is empty without authentication."""

    topics: tuple[str, ...]
    creator: str


class Subscriptions(Protocol):
    """This node's view of all subscriptions of the cluster."""

    def find(self, name: str) -> KnownSubscription | None:
        """Return a subscription, or None if it does not exist."""

    def dead_letter_sources(self, topic: str) -> Sequence[str]:
        """Return the topics and patterns whose rights protect a dead-letter topic."""

    def find_redrive_owner(self, topic: str) -> str | None:
        """Return the subscription whose redriven copies are in ``topic``, or None."""


class AccessPolicy(Struct, dict=True, eq=False):
    """Shared by the principals of one node.

    The attribute is not a field, so a principal is forwarded without it. The node that receives
    it attaches its own policy.
    """

    subscriptions = cast("Subscriptions | None", None)

    def find_subscription(self, name: str) -> KnownSubscription | None:
        """Return a subscription of any node, or None if it does not exist."""
        return None if self.subscriptions is None else self.subscriptions.find(name)

    def dead_letter_sources(self, topic: str) -> Sequence[str]:
        """Return the topics and patterns whose rights protect ``topic``."""
        return () if self.subscriptions is None else self.subscriptions.dead_letter_sources(topic)

    def find_redrive_owner(self, topic: str) -> str | None:
        """Return the subscription whose redriven copies are in ``topic``, or None."""
        return None if self.subscriptions is None else self.subscriptions.find_redrive_owner(topic)


NO_POLICY: Final = AccessPolicy()
"""Decides by names alone."""
