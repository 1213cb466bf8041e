"""Measure the CPU cost of replicating to ten storage nodes instead of three.

Run with ``python -m bench.cluster ten-node-holders``. One node leads every slot, which is the worst
case because it sends each message to all others. Additional result keys:

 - ``leader_us_*``, ``follower_us_*``: CPU time per message, including idle overhead.
 - ``seconds``: time from the tenth node's start until every node has assigned replicas.
 - ``largest_share``: the most slots that one node retains, as a multiple of the mean.

All nodes and the client share two cores. A lost message invalidates the run.
"""

import asyncio
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import fmean
from threading import Event, Timer

from bench.failover import Node, until
from bench.scale_out import check_count, copies, keep_busy
from sprawl.cluster.placement import PlacedNode, placement_of

NODES = 10
# Short enough to finish before the balancer starts.
BUSY_S = 10


def cost(folder: Path) -> dict[str, float]:
    """Compare the leader's CPU time per message with ten and with three storage nodes."""
    nodes, sent = list[Node](), 0
    figures: dict[str, float] = {}
    with ExitStack() as stack:
        for count, name in ((3, "three"), (NODES, "ten")):
            while len(nodes) < count:
                seeds = f"127.0.0.1:{nodes[0].cluster_port}" if nodes else ""
                nodes.append(Node(folder, f"n{len(nodes)}", seeds))
                stack.callback(nodes[-1].stop)
                nodes[-1].start()
            began_s = time.monotonic()
            for storage_nodes in range(3, count + 1):
                # Allow a full timeout for each node.
                until(partial(has_storage_nodes, nodes[0], storage_nodes))
            figures["seconds"] = time.monotonic() - began_s
            more, (leader_us, *others_us) = load(nodes)
            figures |= {f"leader_us_{name}": leader_us, f"follower_us_{name}": fmean(others_us)}
            check_count(nodes[0], sent := sent + more)
    placement = placement_of(tuple(sorted(PlacedNode(node.name) for node in nodes)))
    shares = [len(placement.slots_of(node.name)) for node in nodes]
    return {
        "value": figures["leader_us_ten"] / figures["leader_us_three"],
        "largest_share": max(shares) / fmean(shares),
        **figures,
    }


def has_storage_nodes(node: Node, count: int) -> bool:
    """Check for at least ``count`` storage nodes, sleeping first to limit polling overhead."""
    time.sleep(0.2)
    return len(copies(node)) >= count


def load(nodes: list[Node]) -> tuple[int, list[float]]:
    """Publish to the first node; return the message count and each node's CPU µs per message."""
    over, before = Event(), [node.cpu() for node in nodes]
    Timer(BUSY_S, over.set).start()
    sent = asyncio.run(keep_busy([nodes[0].port], over))
    used = [node.cpu().since(then) for node, then in zip(nodes, before, strict=True)]
    return sent, [(one.user_s + one.system_s) / sent * 1e6 for one in used]
