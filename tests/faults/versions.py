"""A node that advertises an earlier feature level."""

from sprawl.cli.node import main
from sprawl.cluster.control.commands import FEATURE_SHARDING, FEATURE_STORAGE_NODES
from sprawl.cluster.membership import local_node


def former() -> int:
    """Run a node whose feature level is too low for durability level ``quorum``."""
    assert local_node.FEATURE_SHARDING == FEATURE_SHARDING, "the advertised level has changed"
    local_node.FEATURE_SHARDING = FEATURE_STORAGE_NODES
    return main()
