"""A node that advertises an earlier feature level."""

from sprawl.cli.node import main
from sprawl.cluster.control.commands import FEATURE_STORAGE_NODES
from sprawl.cluster.membership import local_node


def former() -> int:
    """Run a node whose feature level is too low for durability level ``quorum``."""
    assert local_node.SUPPORTED_FEATURE_LEVEL > FEATURE_STORAGE_NODES
    local_node.SUPPORTED_FEATURE_LEVEL = FEATURE_STORAGE_NODES
    return main()
