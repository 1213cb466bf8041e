"""The subscriptions and consumers of a simulated cluster.

Consumers pull or stream, and then ack, nack, respond late or never respond. They request more
messages without waiting for their acks to complete. Every result is reported to the ``Ledger``.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from functools import cache
from itertools import count
from types import SimpleNamespace
from typing import TYPE_CHECKING, Final, TypeVar, cast

from sprawl.delivery.rpc.messages import Verb
from sprawl.delivery.state.config import SubscriptionConfig
from sprawl.delivery.state.records import slot_of_subscription
from sprawl.delivery.subscriptions.consumer import Outlet, PulledBatch, PullOptions
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.delivery.subscriptions.remote_shards import AcksCommitted
from sprawl.errors import NotFound
from sprawl.model import COORDINATOR_SLOT
from tests.sim import slots
from tests.sim.delivery import Delivery, draw_from
from tests.sim.ledger import Account, Lease, Ledger
from tests.sim.net import Link
from tests.sim.owners import Owner
from tests.sim.waits import Waits
from tests.sim.watched import shown

if TYPE_CHECKING:
    from tests.sim.world import Message, World

_T = TypeVar("_T")

# One in this many seeds has subscriptions, which are expensive. The number is prime so that these
# seeds overlap with the two-node runs and the determinism checks.
every = 41
SUBSCRIPTIONS_COUNT: Final = 3
CONSUMERS_COUNT: Final = 2
# The deadline for acking all messages after all faults have healed.
DRAINED_S: Final = 40
_KEYS_COUNT: Final = 8
# Longer than a run, so that a missed wakeup is not hidden by a timeout.
_WAIT_S: Final = 1_000


class Consumers:
    """All consumers of one run. ``topics`` maps topic names to slots."""

    def __init__(self, world: "World", topics: Mapping[str, int]) -> None:
        self._world: Final = world
        self._rng: Final = world.rng
        self.topics: Final = topics
        draw_from(world.rng)
        self.ledger: Final = Ledger(world)
        self.can_shard = self._rng.random() < 0.5
        """Half of the runs delay sharding, so that faults also hit unsharded subscriptions."""
        self._is_sparse: Final = self._rng.random() < 0.5
        self._is_draining = False
        self._is_over = False

    def some_topics(self) -> list[tuple[str, int]]:
        """Pick the topics of a burst. Some runs use one, since new messages hide missed wakeups."""
        topics = list(self.topics.items())
        return [self._rng.choice(topics)] if self._is_sparse else topics

    def expect(self, message: "Message") -> None:
        """Give a new message a random ordering key, or none, and register it with the ledger."""
        number = self._rng.randrange(_KEYS_COUNT)
        message.order_key = f"o{number}" if number else ""
        self.ledger.expect(message)

    def some_slots(self) -> list[int]:
        """Pick the slots of one or two subscriptions, for a leadership transfer."""
        names = self._rng.sample(list(self.ledger.accounts), self._rng.randint(1, 2))
        return [slot_of_subscription(name) for name in names]

    def begin(self) -> None:
        """Schedule the creation of subscriptions. The first may precede replication."""
        world, rng = self._world, self._rng
        names = _names((COORDINATOR_SLOT, next(iter(self.topics.values()))))
        for number, name in enumerate(rng.sample(names, SUBSCRIPTIONS_COUNT)):
            config = SubscriptionConfig(
                topics=tuple(rng.sample(list(self.topics), rng.randint(1, 3))),
                ack=rng.choice((*4 * ("explicit",), "auto")),
                start=rng.choice(("earliest", "earliest", "latest")),
                lease_s=rng.choice((1, 2, 4)),
                max_in_flight=rng.choice((5, 1_000, 1_000)),
                retry=(0.2, 1),
                max_attempts=0,
                dead_letter=f"{name}.dead",
                order=rng.choice(("key", "key", "none")),
                hold_retention=rng.random() < 0.3,
            )
            account = self.ledger.accounts[name] = Account(name, [config])
            world.later(rng.uniform(0, 15 if number else 3), Owner(world, self, account).make)
        if not self.can_shard:
            world.later(rng.uniform(5, 20), self._enable_sharding)
        Waits(world, self.ledger).look()

    def drain(self) -> None:
        """Make consumers ack everything until no backlog remains, then stop them."""
        world, ledger = self._world, self.ledger
        self._is_draining = True
        assert world.play_until(lambda: not ledger.left(), DRAINED_S), (
            f"not drained: {ledger.left()}"
        )
        self._is_over = True

    def request(
        self,
        name: str,
        work: Callable[[Delivery], Awaitable[_T]],
        done: Callable[[_T | None], None],
    ) -> None:
        """Look up a subscription's owner on a random node, and run ``work`` on that owner."""
        hosts = self._world.hosts
        asked = self._rng.choice(list(hosts.values())) if hosts else None
        leader = None
        if asked is not None and asked.table is not None and asked.delivery is not None:
            leader = hosts.get(asked.table.leader_id(slot_of_subscription(name)) or "")
        if leader is None or leader.delivery is None:
            done(None)
        else:
            leader.delivery.request(name, work, done)

    def again(self, call: Callable[..., None], *given: object) -> None:
        """Schedule a call after a short random delay."""
        self._world.later(self._rng.uniform(0.2, 1), call, *given)

    def _enable_sharding(self) -> None:
        self.can_shard = True
        for host in self._world.hosts.values():
            if host.delivery is not None:
                host.delivery.enable_sharding()

    # --- Consumers. ---

    def come(self, account: Account) -> None:
        """Start a subscription's consumers. All use one mode, as polling hides missed wakeups."""
        way = self._rng.choice(("poll", "wait", "wait", "stream", "stream"))
        for _ in range(CONSUMERS_COUNT):
            if way == "stream":
                self.again(self._stream, account)
            else:
                self.again(self._pull, account, _WAIT_S if way == "wait" else 0)

    def _ask(
        self, at: Delivery, account: Account, *, is_stream: bool
    ) -> tuple[LiveSubscription, PullOptions]:
        try:
            live, ask = at.all.open_consumer(
                account.name,
                "json",
                messages_max=self._rng.choice((3, 20)),
                bytes_max=1 << 20,
                is_stream=is_stream,
            )
        except NotFound:
            self.ledger.check_absence(at, account)
            raise
        self.ledger.check_presence(at, account, live)
        return live, ask

    def _get(
        self, at: Delivery, live: LiveSubscription, ask: PullOptions, given: PulledBatch | None
    ) -> list[Lease]:
        """Check a delivered batch, and return the leases that need an explicit ack or nack."""
        leases = [self.ledger.leases[message["ack_id"]] for message in shown(given)]
        assert len(leases) == (given.messages if given else 0), "messages are miscounted"
        assert len(leases) <= ask.messages_max, f"a consumer gets {len(leases)} messages"
        if live.config.consumers_settle or not leases:
            return leases
        for lease in leases:
            self.ledger.accounts[live.name].ack(lease.run, lease.message, lease.given_ns)
        at.all.acks.auto_ack_sent(live, ask)
        return []

    def _pull(self, account: Account, wait_s: float) -> None:
        async def pull(at: Delivery) -> list[Lease]:
            live, ask = self._ask(at, account, is_stream=False)
            return self._get(at, live, ask, await live.pull(ask, wait_s))

        def done(leases: list[Lease] | None) -> None:
            if leases or (leases is not None and not account.config.consumers_settle and wait_s):
                self._world.later(self._work(account, leases), self._pull, account, wait_s)
            else:
                self.again(self._pull, account, wait_s)

        if not self._is_over:
            self.request(account.name, pull, done)

    def _stream(self, account: Account) -> None:
        """Stream messages within the credit limit, reconnecting when the stream ends."""

        async def stream(at: Delivery) -> None:
            live, ask = self._ask(at, account, is_stream=True)
            had: list[tuple[Lease, Link | None]] = []

            def deliver(given: PulledBatch | None) -> None:
                leases = self._get(at, live, ask, given)
                had.extend((lease, at.host.links.get(lease.node)) for lease in leases)
                had[:] = [one for one in had if _counts(at, account, *one)]
                assert len(had) <= ask.messages_max, (
                    f"a stream of {account.name} has {len(had)} messages, and credit for {ask.messages_max}"
                )
                self._work(account, leases)

            outlet = cast("Outlet", SimpleNamespace(is_open=True, deliver=deliver))
            while True:
                deliver(
                    await live.pull(ask, _WAIT_S, outlet if live.config.consumers_settle else None)
                )

        if not self._is_over:
            self.request(account.name, stream, lambda _: self.again(self._stream, account))

    def _work(self, account: Account, leases: list[Lease]) -> float:
        """Randomly ack, nack, delay or abandon each lease. Return the normal processing time."""
        world, rng = self._world, self._rng
        fates: dict[str, list[Lease]] = {"done": [], "failed": [], "slow": [], "left": []}
        weights = (1, 0, 0, 0) if self._is_draining else (88, 4, 4, 4)
        for lease, fate in zip(
            leases, rng.choices(list(fates), weights, k=len(leases)), strict=True
        ):
            fates[fate].append(lease)
        took_s = rng.uniform(0, 0.1 if self._is_draining else 0.8)
        world.later(took_s, self._judge, account, "ack", fates["done"])
        world.later(took_s, self._judge, account, "nack", fates["failed"])
        slow_s = rng.uniform(0.5, 1.5) * account.config.lease_s
        world.later(slow_s, self._judge, account, "ack", fates["slow"])
        return took_s

    def _judge(self, account: Account, verb: Verb, leases: list[Lease]) -> None:
        async def judge(at: Delivery) -> bool:
            ack_ids = [lease.ack_id for lease in leases]
            outcome, written = at.all.acks.apply_nowait(account.name, verb, ack_ids)
            if written is not None:
                await asyncio.shield(written)
            if not isinstance(written, AcksCommitted):
                await at.wait_durable()
            self.ledger.acked(verb, leases, outcome)
            return True

        def done(is_known: bool | None) -> None:
            if not is_known and self._rng.random() < 0.8:
                self.again(self._judge, account, verb, leases)

        if leases and not self._is_over:
            self.request(account.name, judge, done)


def _counts(head: Delivery, account: Account, lease: Lease, link: Link | None) -> bool:
    """Return whether a lease uses stream credit: it is in flight on a shard the owner reaches."""
    run, part = lease.run, lease.at.host
    is_there = part.world.hosts.get(part.name) is part and head.host.links.get(part.name) is link
    is_open = lease.left_ns(lease.at) > 0 and lease.message not in run.acked
    is_as_made = len(account.configs) == 1 and not account.seeks_count
    return is_there and is_open and is_as_made and not lease.tenure.is_over


@cache
def _names(shared: tuple[int, ...]) -> list[str]:
    """Return subscription names: one that hashes to each ``shared`` slot, and some that do not."""
    found: dict[int, str] = {}
    others_count = 0
    for number in count():
        slot = slot_of_subscription(f"s{number}")
        is_wanted = slot in shared or others_count < SUBSCRIPTIONS_COUNT
        if slot < slots.COUNT and slot not in found and is_wanted:
            found[slot] = f"s{number}"
            others_count += slot not in shared
        if len(found) == len({*shared}) + SUBSCRIPTIONS_COUNT:
            break
    return list(found.values())
