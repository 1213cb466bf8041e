"""A node that advertises an earlier feature level."""

from sprawl.cli.node import main
from sprawl.cluster.control.commands import FEATURE_REDRIVE, FEATURE_STORAGE_NODES
from sprawl.cluster.membership import admin, local_node


def former() -> int:
    """Run a node whose feature level is too low for durability level ``quorum``."""
    _set_feature_level(FEATURE_STORAGE_NODES)
    return main()


def _set_feature_level(level: int) -> None:
    advertised = local_node.FEATURE_REDRIVE  # type: ignore[attr-defined]
    assert advertised == FEATURE_REDRIVE, "the advertised feature level has changed"
    admin.FEATURE_PRUNING = local_node.FEATURE_REDRIVE = level  # type: ignore[attr-defined]
