"""Periodically checks that no consumer misses a wakeup and that retention holds are honoured.

The checks read each partition's state on its shard, not the subscription owner's cached view.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from sprawl._native import PartitionStats
from sprawl.clock import SECOND_NS
from sprawl.delivery.subscriptions.consumer import PullOptions
from sprawl.delivery.subscriptions.live import LiveSubscription
from tests.sim.delivery import Delivery
from tests.sim.ledger import Account, Ledger

if TYPE_CHECKING:
    from tests.sim.world import World

CHECK_S: Final = 0.5
# A shard is polled at least every two seconds. Allow for an owner's tick and a slow network too.
STALL_NS_MAX: Final = 4 * SECOND_NS


class Waits:
    """The periodic checker of one run."""

    def __init__(self, world: "World", ledger: Ledger) -> None:
        self._world: Final = world
        self._ledger: Final = ledger
        # When each consumer was first seen waiting for something that is available.
        self._stalled: dict[tuple[object, str], int] = {}

    def look(self) -> None:
        """Run the checks and schedule the next round."""
        world = self._world
        nodes = [host.delivery for host in world.hosts.values() if host.delivery is not None]
        before, self._stalled = self._stalled, {}
        for at in nodes if self._is_stable() else ():
            for head in at.all:
                for turn, what in self._stalled_consumers(head, nodes):
                    since_ns = self._stalled[turn, what] = before.get((turn, what), world.now_ns)
                    assert world.now_ns - since_ns < STALL_NS_MAX, (
                        f"a consumer of {head.name} waits at {at.host.name} for {what}"
                    )
        for account in self._ledger.accounts.values():
            if account.config.hold_retention and not account.is_changing:
                self._check_holds(account, nodes)
        world.later(CHECK_S, self.look)

    def _is_stable(self) -> bool:
        """Return whether all running nodes are connected, unpaused and on the same slot table."""
        world = self._world
        hosts = world.hosts.values()
        tables = {host.state.table and host.state.table.table_epoch for host in hosts}
        return (
            not world.blocked
            and len(tables) == 1
            and all(world.now_ns >= host.paused_until_ns for host in hosts)
            and all(host.links.keys() == world.hosts.keys() - {host.name} for host in hosts)
        )

    def _stalled_consumers(
        self, head: LiveSubscription, nodes: list[Delivery]
    ) -> Iterator[tuple[object, str]]:
        """Yield the consumers that wait for credit or messages that are available."""
        if not head.consumers_count:
            return
        parts = [(at, at.all.table.find(head.number)) for at in nodes] if head.revision else []
        lives = [live for _, live in parts if live and live.revision == head.revision] or [head]
        for turn in head._awaiting_credit:
            if _has_credit(turn.pull_options, lives):
                yield turn, "credit that it has"
        if not head._waiters:
            return
        if any(
            live and live._is_reading_disk and max(at.host.disk_ns) >= STALL_NS_MAX
            for at, live in parts
        ):
            # A single read from this disk takes longer than the limit.
            return
        topics = [
            one.topic
            for live in lives
            for one in live.native.partition_stats(0, live.native.partitions_count)
            if _can_deliver(live, one)
        ]
        for at, live in parts:
            # The shard has not been started, or has not loaded these slots.
            listed = at.all.registry.get(head.number)
            if listed is not None and listed.revision == head.revision:
                wanted = int.from_bytes(head.native.remote_slots, "little") & at.all.table.served
                if wanted & ~(live.scope if live else 0):
                    topics.append(f"the shard on {at.host.name}")
        yield from (
            (waiter, f"messages of {topic}") for waiter in head._waiters for topic in topics
        )

    def _check_holds(self, account: Account, nodes: list[Delivery]) -> None:
        """Check that no node's retention hold has advanced past an unacked message."""
        world, firsts = self._world, dict[str, int]()
        for message in world.messages[account.unskipped :]:
            if message.topic in account.debts and message not in account.acked:
                for offset in world.oracle.offsets(message):
                    firsts[message.topic] = min(offset, firsts.get(message.topic, offset))
        for at in nodes:
            holder = at.holder(account.number)
            for topic, first in firsts.items() if holder else ():
                floor = holder and holder.cursor(topic, 0)
                assert (floor or 0) <= first, (
                    f"{at.host.name} holds {topic} from {floor} on, and {account.name} needs {first}"
                )


def _has_credit(ask: PullOptions, lives: list[LiveSubscription]) -> bool:
    shares = (share for live in lives for share in live.native.in_flight_by_consumer())
    return (
        sum(count for consumer, count, _ in shares if consumer == ask.consumer) < ask.messages_max
    )


def _can_deliver(live: LiveSubscription, one: PartitionStats) -> bool:
    """Return whether a pull would make progress in a partition. Retry delays are negligible."""
    has_room = one.in_flight + one.waiting < live.config.max_in_flight
    return one.waiting > 0 or (has_room and one.backlog > one.in_flight + one.held)
