"""Derive the progress of an upgrade from the members' announced levels and load reports."""

from collections.abc import Mapping
from typing import Literal

from sprawl.cluster.load import Load
from sprawl.cluster.view import ClusterView

UpgradeState = Literal["none", "in_progress", "pending"]


def upgrade_state(cluster: ClusterView, loads: Mapping[str, Load]) -> UpgradeState:
    """Return ``pending`` if every member supports a higher level than the cluster uses.

    The state is ``in_progress`` while only some members are known to.
    """
    is_ahead = [
        (
            load.supported_feature_level
            if (load := loads.get(member.node_id))
            else member.feature_level
        )
        > cluster.feature_level
        for member in cluster.members
    ]
    if all(is_ahead):
        return "pending"
    return "in_progress" if any(is_ahead) else "none"
