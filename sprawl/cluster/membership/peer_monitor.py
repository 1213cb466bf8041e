"""How the other nodes are, by what they answer over their links and report by gossip.

In: links, reports, the load of this node. Out: the load of each node that answers, with its round trip and how far its clock
is ahead; who cannot lead; the rates of those that can. Invariant: who does not answer stays as able to lead as it was, and is
given nothing. Source: docs/design/leaders.md.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final

from msgspec import structs

from sprawl.clock import SECOND_NS
from sprawl.cluster.links import Channel, Links
from sprawl.cluster.links.log_throttle import LogThrottle
from sprawl.cluster.load import QUESTION, Load, load_of
from sprawl.cluster.rates import Rates, decode_rates
from sprawl.errors import ConnectionFailed, SprawlError, Unavailable
from sprawl.limits import CLOCK_DIFFERENCE_S_MAX, CLOCK_STEP_S_MAX

_log: Final = logging.getLogger("sprawl.cluster")

# Who watches the load wants to see that a node hangs, not to hang with it.
_TIMEOUT_S: Final = 1.0


class Lookout:
    """That of one node; ``is_log_stuck()`` says whether its log takes nothing, ``reports()`` are those of gossip, ``now_ns`` is node time.

    ``lacks_store()`` says whether it gives its slots away, since it cannot use the object store.
    """

    def __init__(
        self,
        node_id: str,
        *,
        load: Callable[[], Load],
        reports: Callable[[], Mapping[str, bytes]],
        is_log_stuck: Callable[[], bool],
        lacks_store: Callable[[], bool],
        now_ns: Callable[[], int],
    ) -> None:
        self.stuck: frozenset[str] = frozenset()
        """Who cannot lead, as they said last: their disks take nothing, for example."""
        self.own_rates = Rates()
        """What this node has measured last."""
        self._me: Final = node_id
        self._reports: Final = reports
        self._willing = frozenset({node_id})
        self._load: Final = load
        self._is_log_stuck: Final = is_log_stuck
        self._lacks_store: Final = lacks_store
        self._now_ns: Final = now_ns
        self._throttle: Final = LogThrottle()
        # Whether others had better lead, whose clocks agree.
        self._is_clock_wrong = False

    def own(self) -> Load:
        """What this node answers."""
        is_stuck = self._is_log_stuck() or self._is_clock_wrong
        return structs.replace(self._load(), is_stuck=is_stuck, lacks_store=self._lacks_store())

    async def ask(self, links: Links) -> dict[str, Load]:
        """The load of this node, and of each that has a link and answers within a second."""
        loads = {self._me: self.own()}
        asked: dict[asyncio.Future[bytes], str] = {}
        began_ns = self._now_ns()
        for node_id in links.node_ids:
            # One that is gone this moment, or takes nothing more, does not answer either.
            with suppress(ConnectionFailed, Unavailable):
                asked[links.call(node_id, Channel.TABLE, QUESTION, _TIMEOUT_S)] = node_id
        left = set(asked)
        try:
            while left:
                done, left = await asyncio.wait(left, return_when=asyncio.FIRST_COMPLETED)
                trip_ns = self._now_ns() - began_ns
                for answer in done:
                    with suppress(SprawlError):
                        loads[asked[answer]] = _timed(load_of(answer.result()), began_ns, trip_ns)
        finally:
            for answer in left:
                answer.cancel()
        for node_id, rates in self._rates().items():
            if node_id in loads:
                loads[node_id] = structs.replace(loads[node_id], slots=rates.slots)
        return loads

    def rates_of_able(self) -> dict[str, Rates]:
        """Those of this node and of the others, without who cannot lead, lacks the object store or did not answer the last time."""
        able = self._willing - self.stuck
        return {name: rates for name, rates in self._rates().items() if name in able}

    def _rates(self) -> dict[str, Rates]:
        reported = ((node_id, decode_rates(body)) for node_id, body in self._reports().items())
        return {name: rates for name, rates in reported if rates is not None} | {
            self._me: self.own_rates
        }

    def learn(self, loads: Mapping[str, Load]) -> bool:
        """Takes what ``ask`` gave; says whether ``stuck`` has changed."""
        others = {node_id: load for node_id, load in loads.items() if node_id != self._me}
        self._warn_of_clocks(others)
        # Once it leads, all would go on from its time.
        far_count = sum(abs(load.clock_ahead_s) > CLOCK_STEP_S_MAX for load in others.values())
        self._is_clock_wrong = len(others) > 1 and 2 * far_count > len(others)
        self._willing = frozenset(name for name, load in loads.items() if not load.lacks_store)
        before = self.stuck
        self.stuck = before.difference(loads).union(
            node_id for node_id, load in loads.items() if load.is_stuck
        )
        return self.stuck != before

    def _warn_of_clocks(self, others: Mapping[str, Load]) -> None:
        """Says whose time differs: timestamps and lifetimes go by that of whoever leads."""
        now_s = asyncio.get_running_loop().time()
        for node_id, load in others.items():
            ahead_s = load.clock_ahead_s
            differs = abs(ahead_s) > CLOCK_DIFFERENCE_S_MAX
            if differs and self._throttle.should_log("clock", node_id, now_s):
                _log.warning(
                    "The clock of node %s is %.0f s %s that of this node: timestamps and lifetimes "
                    "go by the node that leads; set the wrong one right",
                    node_id,
                    abs(ahead_s),
                    "ahead of" if ahead_s > 0 else "behind",
                )


def _timed(load: Load, asked_ns: int, trip_ns: int) -> Load:
    """With what only who asked can know."""
    ahead_ns = load.node_time_ns - asked_ns - trip_ns // 2
    return structs.replace(
        load,
        clock_ahead_s=round(ahead_ns / SECOND_NS, 3),
        round_trip_s=round(trip_ns / SECOND_NS, 6),
    )
