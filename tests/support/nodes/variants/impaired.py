"""A node with faults that otherwise need root.

While the file ``HOLD_ACKS`` exists, it holds back its replication acks, as a slow fdatasync would.
With that variable set, it also holds back the log entries for a follower while the file
``HOLD_ACKS.<node id>`` exists, as a congested link would.
It rejects the link to the node ``UNLINKED_PEER``, as a firewall on the TCP port would.
``TOLERATE_STALLS`` has the effect of the ``no_failover`` mark.
"""

import asyncio
import os
import sys
from pathlib import Path

from sprawl.cli.node import main
from sprawl.cluster.links import Channel, Links
from sprawl.cluster.replication.messages import ACK_HEADER
from sprawl.errors import LinkBroken

_send, _admit = Links.send, Links.admit


def _send_or_hold(self, node_id, channel, body):
    hold = os.environ.get("HOLD_ACKS")
    is_held_ack = hold and body.startswith(ACK_HEADER) and Path(hold).exists()
    is_held_entry = hold and channel == Channel.REPLICATION and Path(f"{hold}.{node_id}").exists()
    if is_held_ack or is_held_entry:
        asyncio.get_running_loop().call_later(0.2, _send_or_hold, self, node_id, channel, body)
        return True
    return _send(self, node_id, channel, body)


def _admit_others(self, connection, peer):
    if peer.identity.node_id == os.environ.get("UNLINKED_PEER"):
        raise LinkBroken("the test has cut this link")
    _admit(self, connection, peer)


if __name__ == "__main__":
    Links.send, Links.admit = _send_or_hold, _admit_others
    if os.environ.get("HOLD_ACKS"):
        # Without an attached link, the dispatcher sends through ``Links.send``.
        Links.attach_dispatcher = lambda *_: None
    if os.environ.get("TOLERATE_STALLS"):
        # This file also runs in the source trees of releases that lack the module.
        from tests.support.nodes.variants.timers import tolerate_stalls

        tolerate_stalls()
    sys.exit(main())
