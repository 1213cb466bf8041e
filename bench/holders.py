"""What it costs that each holder takes every new message, and how evenly ten of them share the slots.

In: a folder. Out: the figure ``ten-node-holders`` of ``python -m bench.cluster``. One node leads all, which is the worst case: it
sends each message to every other one. Beside the value stand

- ``leader_us`` and ``follower_us`` of three and of ten nodes: processor time for a message, idling included;
- ``seconds``: from the start of the tenth node until each counts for some slots;
- ``largest_share``: the most slots whose old messages one of the ten keeps, as a multiple of the mean.

All nodes and the client share two cores. A message that is missing makes a run no figure.
"""

import asyncio
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import fmean
from threading import Event, Timer

from bench.failover import Node, until
from bench.fourth import check_count, copies, keep_busy
from sprawl.cluster.history_placement import shares_of

NODES = 10
# The balancer begins later.
BUSY_S = 10


def cost(folder: Path) -> dict[str, float]:
    """Processor time of the leader for a message with ten holders, as a multiple of that with three."""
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
            for holders in range(3, count + 1):
                # Each may take the time that is allowed.
                until(partial(has_holders, nodes[0], holders))
            figures["seconds"] = time.monotonic() - began_s
            more, (leader_us, *others_us) = load(nodes)
            figures |= {f"leader_us_{name}": leader_us, f"follower_us_{name}": fmean(others_us)}
            check_count(nodes[0], sent := sent + more)
    shares = [slots.bit_count() for slots in shares_of(frozenset(n.name for n in nodes)).values()]
    return {
        "value": figures["leader_us_ten"] / figures["leader_us_three"],
        "largest_share": max(shares) / fmean(shares),
        **figures,
    }


def has_holders(node: Node, count: int) -> bool:
    """Whether it knows of so many at least; each look costs it some milliseconds."""
    time.sleep(0.2)
    return len(copies(node)) >= count


def load(nodes: list[Node]) -> tuple[int, list[float]]:
    """Publishes to the first node: how many messages, and the µs of a processor that each node took for one."""
    over, before = Event(), [node.cpu() for node in nodes]
    Timer(BUSY_S, over.set).start()
    sent = asyncio.run(keep_busy([nodes[0].port], over))
    used = [node.cpu().since(then) for node, then in zip(nodes, before, strict=True)]
    return sent, [(one.user_s + one.system_s) / sent * 1e6 for one in used]
