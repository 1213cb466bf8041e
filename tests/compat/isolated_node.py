"""Run a node that contacts only its seeds.

Frozen directories record the ports of their peers, which any process may own by now. Those
addresses are treated as unreachable, so the nodes have to find each other through their seeds.

``COMPAT_CLOCK_OFFSET_NS`` is added to the wall clock.
"""

import os
import signal
import sys
import time
from unittest.mock import patch

from sprawl.cli.node import main
from sprawl.cluster.gossip import Gossip
from sprawl.cluster.links.links import Links
from sprawl.errors import ConnectionFailed
from sprawl.system.clock import SystemClock
from tests.support.nodes.variants import merging

_open, _write = Links._open, Gossip._write
START_STEPS = {
    "peers_checked": "sprawl.node.data.directory.Directory.raise_to_base_level",
    "level_stored": "sprawl.node.launch.convert_caller_marker",
    "log_opened": "sprawl.node.data.directory.Directory.record_start",
    "raft_opened": "sprawl.cluster.membership.joining.registration.Registration._register",
    "level_announced": "sprawl.cluster.membership.events.EventRouter.on_registered",
}
"""The call that follows each step of a start. A standalone node has only the first three."""
_KILL_POINTS = START_STEPS | {
    "checkpoint_changes": "sprawl.log.slot_drop.checkpoint_changes",
    "filter_index": "sprawl.log.slot_drop.filter_index",
    "reclaim_step": "sprawl.log.cleanup.reclaim.commit_rewrite",
    "refill_step": "sprawl.upgrade.pruning.refill.commit_rewrite",
}


def _is_seed(address):
    return f"{address[0]}:{address[1]}" in os.environ.get("SPRAWL_CLUSTER_SEEDS", "").split(",")


async def _open_to_seed(self, address, **options):
    if not _is_seed(address):
        raise ConnectionFailed(f"{address} does not belong to this test")
    return await _open(self, address, **options)


def _write_to_seed(self, data, address):
    if _is_seed(address):
        _write(self, data, address)


if __name__ == "__main__":
    if point := os.environ.get("COMPAT_KILL_AT"):
        patch(_KILL_POINTS[point], lambda *_, **__: os.kill(os.getpid(), signal.SIGKILL)).start()
    merging.install()
    offset_ns = int(os.environ.get("COMPAT_CLOCK_OFFSET_NS", "0"))
    with (
        patch.object(SystemClock, "now_ns", staticmethod(lambda: time.time_ns() + offset_ns)),
        # Credentials expire by the wall clock.
        patch.object(time, "time", lambda: (time.time_ns() + offset_ns) / 1e9),
        # Builds with and without a transaction index would be merged only after a day.
        patch("sprawl.cloud.merge.staging.INDEX_LIFETIME_NS", 0),
        patch.object(Links, "_open", _open_to_seed),
        patch.object(Gossip, "_write", _write_to_seed),
        patch("sprawl.system.portable.boot_id", return_value=os.environ["COMPAT_BOOT_ID"]),
    ):
        sys.exit(main())
