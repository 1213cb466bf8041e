"""What has to hold of subscriptions between two requests: nobody waits in vain, and retention waits for those that hold it.

In: looks at all nodes, twice a second. Out: nothing, or an ``AssertionError``. Invariant: it goes by how the partitions stand where they
are served, and by nothing that a head has noted of them.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from sprawl._native import Standing
from sprawl.clock import SECOND_NS
from sprawl.delivery.live import Ask, Live
from tests.sim.delivery import Delivery
from tests.sim.ledger import Account, Ledger

if TYPE_CHECKING:
    from tests.sim.world import World

LOOK_S: Final = 0.5
# A part is asked again after two seconds at the latest; then come a tick of its head, and a slow network.
VAIN_NS_MAX: Final = 4 * SECOND_NS


class Waits:
    """Of one life."""

    def __init__(self, world: "World", ledger: Ledger) -> None:
        self._world: Final = world
        self._ledger: Final = ledger
        # Who waits for what that is there, and since when.
        self._vain: dict[tuple[object, str], int] = {}

    def look(self) -> None:
        """Looks now, and again and again."""
        world = self._world
        nodes = [host.delivery for host in world.hosts.values() if host.delivery is not None]
        before, self._vain = self._vain, {}
        for at in nodes if self._is_calm() else ():
            for head in at.all:
                for turn, what in self._in_vain(head, nodes):
                    since_ns = self._vain[turn, what] = before.get((turn, what), world.now_ns)
                    assert world.now_ns - since_ns < VAIN_NS_MAX, (
                        f"a consumer of {head.name} waits at {at.host.name} for {what}"
                    )
        for account in self._ledger.accounts.values():
            if account.config.hold_retention and not account.is_changing:
                self._look_at_holders(account, nodes)
        world.later(LOOK_S, self.look)

    def _is_calm(self) -> bool:
        """Whether all who run reach each other, and agree on who leads what."""
        world = self._world
        hosts = world.hosts.values()
        tables = {host.state.table and host.state.table.table_epoch for host in hosts}
        return (
            not world.blocked
            and len(tables) == 1
            and all(world.now_ns >= host.stands_until_ns for host in hosts)
            and all(host.links.keys() == world.hosts.keys() - {host.name} for host in hosts)
        )

    def _in_vain(self, head: Live, nodes: list[Delivery]) -> Iterator[tuple[object, str]]:
        """The consumers that wait for what is there."""
        if not head.consumers_count:
            return
        parts = [(at, at.all.find(head.number)) for at in nodes] if head.revision else []
        lives = [live for _, live in parts if live and live.revision == head.revision] or [head]
        for turn in head._indebted:
            if _has_credit(turn.ask, lives):
                yield turn, "credit that it has"
        if not head._waiting:
            return
        topics = [
            one.topic
            for live in lives
            for one in live.native.standings(0, live.native.partitions_count)
            if _can_give(live, one)
        ]
        for at, live in parts:
            # Nobody has asked for this part yet, or it has not loaded these.
            listed = at.all.registry.get(head.number)
            if listed is not None and listed.revision == head.revision:
                wanted = int.from_bytes(head.native.slots_elsewhere, "little") & at.all.served
                if wanted & ~(live.scope if live else 0):
                    topics.append(f"the part of {at.host.name}")
        yield from (
            (waiter, f"messages of {topic}") for waiter in head._waiting for topic in topics
        )

    def _look_at_holders(self, account: Account, nodes: list[Delivery]) -> None:
        """No node lets retention have a message that nobody has acked."""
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


def _has_credit(ask: Ask, lives: list[Live]) -> bool:
    shares = (share for live in lives for share in live.native.shares())
    return (
        sum(count for consumer, count, _ in shares if consumer == ask.consumer) < ask.messages_max
    )


def _can_give(live: Live, one: Standing) -> bool:
    """Whether a pull would get something of a partition, or look at more; no message waits so long before it is given again."""
    has_room = one.in_flight + one.waiting < live.config.max_in_flight
    return one.waiting > 0 or (has_room and one.backlog > one.in_flight + one.held)
