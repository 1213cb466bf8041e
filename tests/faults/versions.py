"""Nodes that pose as other versions, for mixed-version tests."""

import msgspec

from sprawl.cli.node import main
from sprawl.cluster.control.commands import FEATURE_REDRIVE, FEATURE_STORAGE_NODES
from sprawl.cluster.links.hello import Hello
from sprawl.cluster.load import Load
from sprawl.cluster.membership import admin, local_node


def former() -> int:
    """Run a node whose feature level is too low for durability level ``quorum``."""
    _set_feature_level(FEATURE_STORAGE_NODES)
    return main()


def following() -> int:
    """Run a node with a higher feature level and link version, and extra message fields."""
    _set_feature_level(FEATURE_REDRIVE + 1)
    encode = Hello.encode
    Hello.__init__.__defaults__ = (False, (3, 4), 9)
    Hello.encode = lambda self: encode(self) + b"more"  # type: ignore[method-assign]
    admin.encode_load = _encode_more  # type: ignore[attr-defined]
    return main()


def _set_feature_level(level: int) -> None:
    advertised = local_node.FEATURE_REDRIVE  # type: ignore[attr-defined]
    assert advertised == FEATURE_REDRIVE, "the advertised feature level has changed"
    admin.FEATURE_PRUNING = local_node.FEATURE_REDRIVE = level  # type: ignore[attr-defined]


def _encode_more(load: Load) -> bytes:
    return msgspec.msgpack.encode([*msgspec.structs.astuple(load), "more"])
