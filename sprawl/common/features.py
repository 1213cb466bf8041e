"""The features that wait until every member of a cluster announces a higher feature level.

Check one with ``supports(Feature.X)``: on the cluster view or the engine for all members, or on a
member for a request that only it receives. See "Feature levels" in docs/design/protocols.md.
"""

from enum import IntEnum
from typing import Final, Protocol

from sprawl.errors import NotAvailable

BASE_FEATURE_LEVEL: Final = 13
"""The level that the code assumes. An older directory is raised to it when it is opened."""
BASE_RELEASE: Final = "0.7.0"
"""The release that introduced the base level. No earlier one can share a cluster with this version."""
IMPLIED_LEVEL: Final = 11
"""The level of a directory, backup or bucket that records none."""
HOLDS_LEVEL: Final = 12
"""The first level that records retention holds. It describes stored data, so it never changes."""


class Feature(IntEnum):
    """A format that ``BASE_RELEASE`` cannot read, as its level: ``BASE_FEATURE_LEVEL + 1``.

    The engine has a copy of those that it checks.
    """

    JOB_PUBLISHERS = 14
    """Messages and queued outcomes name the publisher of their job."""
    LINKED_REDRIVES = 14
    """A redrive consults job batches and SQS queues, and a ``MessageId`` encodes a broker id."""
    REMOTE_REPLACEMENTS = 14
    """A replacement also withdraws its job's redriven copies, and its message in another partition."""
    SQS_ATTRIBUTES = 14
    """SQS queues enforce a redrive allow policy, and FIFO queues a delay."""
    STEPS = 14
    """A subscription stores the steps, signals and output of its jobs in a private topic."""
    TASK_NAMES = 14
    """Queued outcomes and history records name their task, and peers count and filter by it."""
    FIFO_BATCHES = 14
    """A receive from a FIFO queue leases several messages of one group."""


SUPPORTED_FEATURE_LEVEL: Final = BASE_FEATURE_LEVEL + 1
"""The highest level of this version. A new cluster starts with it, and an admin finalizes to it."""


class FeatureSupport(Protocol):
    """An object that knows the feature levels of the cluster's members."""

    def supports(self, feature: Feature, /) -> bool:
        """Return whether every member supports a feature."""


def require_feature(cluster: FeatureSupport, feature: Feature, what: str) -> None:
    """Raise NotAvailable, naming ``what``, while a member lacks a feature."""
    if not cluster.supports(feature):
        raise NotAvailable(
            f"{what} requires feature level {int(feature)}: upgrade every node, then finalize the "
            "upgrade with `sprawlctl cluster upgrade`"
        )
