"""Let other nodes serve a subscription's pulls and acks for a short time, without the owner.

This is the owner's side; ``delegate`` is the other. A delegation is never
revoked. A change that must apply to all later requests waits until the granted ones have expired.

A new owner assumes that its predecessor has just granted a delegation.
"""

import asyncio
import time
from collections.abc import Awaitable, Collection
from typing import Final

from sprawl.delivery.rpc.coordination import Coordination
from sprawl.delivery.rpc.messages import DELEGATION_S, Delegation, ReportPulls
from sprawl.delivery.state.config import SubscriptionConfig
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.delivery.subscriptions.pull_shares import PullShares


def allows_direct_pulls(config: SubscriptionConfig) -> bool:
    """Return whether a subscription's settings need no decision of the owner for each pull."""
    return config.consumers_settle and not (
        config.max_rate or config.is_fair or config.on_full == "disconnect"
    )


async def wait_until_in_effect(live: LiveSubscription | None, committed: Awaitable[None]) -> None:
    """Wait until a change to ``live`` is ``committed``, and no node serves pulls from before it."""
    until_s = 0 if live is None else live.delegated_until_s
    await committed
    if (left_s := until_s - time.monotonic()) > 0:
        await asyncio.sleep(left_s)


class Delegations:
    """Grants the delegations of one owned subscription, and divides the pulls among its shards.

    The owner's share covers its own shard and the shards whose leaders serve no pulls themselves.
    """

    def __init__(self, live: LiveSubscription, node_id: str, coordination: Coordination) -> None:
        self._live: Final = live
        self._node_id: Final = node_id
        self._coordination: Final = coordination
        self._shares: Final = PullShares()
        # The nodes that serve pulls from their own backlog, and when that report expires.
        self._serving_until_s: Final[dict[str, float]] = {}
        self._suspended_until_s = 0.0

    def grant(self, report: ReportPulls, marked: Collection[str | None]) -> Delegation | None:
        """Apply a node's report, and return its next delegation or None.

        ``marked`` has the other partition leaders that may have messages.
        """
        live, now_s, serving = self._live, time.monotonic(), self._serving_until_s
        if report.is_withholding:
            # The owner's pulls find out what the shard withholds.
            self._suspended_until_s = now_s + DELEGATION_S
        if not self._may_delegate(now_s):
            serving.clear()
            return None
        if report.revision != live.revision:
            return None
        is_wanted = bool(report.client_pulls or report.served_pulls)
        serving[report.node_id] = now_s + DELEGATION_S if is_wanted and report.has_backlog else 0
        self._drop_expired(now_s)
        has_local = not live.is_exhausted or live.native.has_ready
        own_weight = has_local + sum(node_id not in serving for node_id in marked)
        self._shares.set_weights({self._node_id: own_weight, **dict.fromkeys(serving, 1)})
        self._shares.record(report.node_id, report.served_pulls)
        if not is_wanted:
            return None
        live.delegated_until_s = now_s + DELEGATION_S
        return Delegation(
            directive=self._coordination.build_directive(report.node_id),
            allows_volatile_leases=live.has_volatile_leases,
            nodes=self._shares.nodes,
            redirects=self._shares.redirects(report.node_id, report.client_pulls),
        )

    def satisfied_nodes(self) -> Collection[str]:
        """Return the nodes that get their share without the owner, which pulls from them last."""
        if not self._serving_until_s:
            return ()
        self._drop_expired(time.monotonic())
        return [node_id for node_id in self._serving_until_s if self._shares.has_share(node_id)]

    def record_pull(self, leader: str | None) -> None:
        """Count a pull that the owner has served from the shard of ``leader``."""
        if self._serving_until_s:
            is_own = leader is None or leader not in self._serving_until_s
            self._shares.record(self._node_id if is_own else leader, 1)

    def _drop_expired(self, now_s: float) -> None:
        for node_id in [one for one, until_s in self._serving_until_s.items() if until_s <= now_s]:
            del self._serving_until_s[node_id]

    def _may_delegate(self, now_s: float) -> bool:
        live = self._live
        return (
            live.is_open
            and live.native.has_remote
            and allows_direct_pulls(live.config)
            # The credit of a stream spans all shards.
            and not live.connections
            and not self._coordination.is_active
            and now_s >= self._suspended_until_s
        )
