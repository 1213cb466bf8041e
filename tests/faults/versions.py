"""``sprawl`` as the version before it was, and as the next one may be, for a cluster whose nodes are not all of one.

The former one has feature level 2: it knows nothing of level `quorum`, ends a link on which it is told of that, and speaks the first version of links alone. The next one
has a higher feature level, speaks a newer version of the links, too, and says more than this one knows where that is allowed.
"""

import struct
from typing import Final

import msgspec

from sprawl.cli.node import main
from sprawl.cluster.control.commands import FEATURE_HOLDERS, FEATURE_SHEDDING
from sprawl.cluster.links.hello import Hello
from sprawl.cluster.load import Load
from sprawl.cluster.membership import admin, local_node
from sprawl.cluster.replication.messages import decode_positions, is_position_report
from sprawl.cluster.replication.replicator import Replicator

_RUNS: Final = b"\1\1\0\0"
_RUN: Final = struct.Struct("<HH16xI8x")
# Sequences may be missing; the leader's log ended.
_FORMER_FLAGS: Final = 0b11

_receive: Final = Replicator.receive


def former() -> int:
    """Runs the version before."""
    _set_feature_level(FEATURE_HOLDERS)
    Hello.__init__.__defaults__ = (False, (1, 1), 8)
    Replicator.receive = _receive_as_former  # type: ignore[method-assign]
    return main()


def following() -> int:
    """Runs the next version."""
    _set_feature_level(FEATURE_SHEDDING + 1)
    encode = Hello.encode
    Hello.__init__.__defaults__ = (False, (1, 4), 9)
    Hello.encode = lambda self: encode(self) + b"more"  # type: ignore[method-assign]
    admin.encode_load = _encode_more  # type: ignore[attr-defined]
    return main()


def _set_feature_level(level: int) -> None:
    said = local_node.FEATURE_SHEDDING  # type: ignore[attr-defined]
    assert said == FEATURE_SHEDDING, "it is what a node says of itself"
    admin.FEATURE_SHEDDING = local_node.FEATURE_SHEDDING = level  # type: ignore[attr-defined]


def _encode_more(load: Load) -> bytes:
    return msgspec.msgpack.encode([*msgspec.structs.astuple(load), "more"])


def _receive_as_former(self: Replicator, node_id: str, body: bytes) -> None:
    if is_position_report(body) and any(stand.may_have_lost for stand in decode_positions(body)):
        raise ValueError("a stand has flags")
    at = len(_RUNS) if body.startswith(_RUNS) else len(body)
    while at < len(body):
        _, flags, length = _RUN.unpack_from(body, at)
        if flags & ~_FORMER_FLAGS:
            raise ValueError(f"flags {flags:#x} are not known")
        at += _RUN.size + length
    _receive(self, node_id, body)
