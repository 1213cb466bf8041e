"""Derive the progress of an upgrade from the members' announced levels and load reports."""

from collections.abc import Mapping
from typing import Literal, NamedTuple

from sprawl.cluster.load import Load
from sprawl.cluster.view import ClusterView, MemberView
from sprawl.features import AUTOMATIC_LEVEL_MAX, release_of

UpgradeState = Literal["none", "in_progress", "pending"]


class Software(NamedTuple):
    """The release that a member runs, and the highest feature level that it supports."""

    version: str | None
    supported_level: int | None


def software_of(member: MemberView, load: Load | None) -> Software:
    """Describe a member's software. Both fields are None if the member has not reported."""
    if load is None:
        return Software(None, None)
    if load.version:
        return Software(load.version, load.supported_feature_level)
    if member.feature_level > AUTOMATIC_LEVEL_MAX:
        # An earlier release relayed the report, and dropped these fields.
        return Software(None, None)
    # Releases before 0.6.0 announce the level of their software.
    return Software(release_of(member.feature_level), member.feature_level)


def upgrade_state(cluster: ClusterView, loads: Mapping[str, Load]) -> UpgradeState:
    """Return ``pending`` if every member supports a higher level than the cluster uses.

    The state is ``in_progress`` while only some members are known to.
    """
    is_ahead = [
        (software_of(member, loads.get(member.node_id)).supported_level or member.feature_level)
        > cluster.feature_level
        for member in cluster.members
    ]
    if all(is_ahead):
        return "pending"
    return "in_progress" if any(is_ahead) else "none"
