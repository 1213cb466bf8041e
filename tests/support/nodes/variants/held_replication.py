"""A node that holds back replication messages, and otherwise stays connected.

While the file ``$HOLD_ACKS`` exists, it holds back its acks, as a slow fdatasync would. While the file
``$HOLD_ACKS.<node id>`` exists, it holds back that follower's entries, as a congested link would.
"""

import asyncio
import os
import sys
from pathlib import Path

from sprawl.cli.node import main
from sprawl.cluster.links import Links
from sprawl.cluster.replication.messages import ACK_HEADER
from sprawl.rpc.channels import Channel
from tests.support.nodes.variants.timers import tolerate_stalls

_send = Links.send


def _send_or_hold(self, node_id, channel, body):
    hold = os.environ["HOLD_ACKS"]
    is_held_ack = body.startswith(ACK_HEADER) and Path(hold).exists()
    is_held_entry = channel == Channel.REPLICATION and Path(f"{hold}.{node_id}").exists()
    if is_held_ack or is_held_entry:
        asyncio.get_running_loop().call_later(0.2, _send_or_hold, self, node_id, channel, body)
        return True
    return _send(self, node_id, channel, body)


if __name__ == "__main__":
    Links.send = _send_or_hold
    # Without an attached link, the dispatcher sends through ``Links.send``.
    Links.attach_dispatcher = lambda *_: None
    tolerate_stalls()
    sys.exit(main())
