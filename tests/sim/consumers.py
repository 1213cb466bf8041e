"""Who makes subscriptions in a simulated cluster, and who takes their messages.

In: a seed's generator. Out: requests, at whichever node serves a subscription; ``Ledger`` is told what came of each. Consumers ack,
nack, answer late or never; they do not wait for the answer to a verdict before they ask for more.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from functools import cache, partial
from itertools import count
from typing import TYPE_CHECKING, Final, TypeVar

import orjson

from sprawl.delivery.config import SubscriptionConfig
from sprawl.delivery.records import slot_of_subscription
from sprawl.delivery.subscriptions import Verb
from sprawl.errors import Conflict, NotFound
from sprawl.model import HOME_SLOT
from tests.sim import slots
from tests.sim.delivery import Delivery, draw_from
from tests.sim.ledger import Account, Lease, Ledger

if TYPE_CHECKING:
    from tests.sim.world import Message, World

_T = TypeVar("_T")

# One seed of so many has subscriptions: it costs more than twice as much. A prime, so that some pairs have them, and some that run twice.
every = 23
SUBSCRIPTIONS_COUNT: Final = 3
CONSUMERS_COUNT: Final = 2
# Longer than this it may not take until all is settled, once everybody can speak again and consumers ack what they get.
DRAINED_S: Final = 40
_KEYS_COUNT: Final = 8
_WAIT_S: Final = 5


class Consumers:
    """All of one life; ``topics`` have their slots."""

    def __init__(self, world: "World", topics: Mapping[str, int]) -> None:
        self._world: Final = world
        self._rng: Final = world.rng
        self._topics: Final = topics
        draw_from(world.rng)
        self.ledger: Final = Ledger(world)
        # In every third life all lie with the home at first.
        self.older = self._rng.choice(((), (), ("an older one",)))
        """Members that cannot serve subscriptions in their slots, as all nodes are told."""
        self._is_draining = False
        self._is_over = False

    def expect(self, message: "Message") -> None:
        """A new message gets its key; some have none."""
        number = self._rng.randrange(_KEYS_COUNT)
        message.order_key = f"o{number}" if number else ""
        self.ledger.expect(message)

    def some_slots(self) -> list[int]:
        """Of subscriptions, to be moved."""
        names = self._rng.sample(list(self.ledger.accounts), self._rng.randint(1, 2))
        return [slot_of_subscription(name) for name in names]

    def begin(self) -> None:
        """Plans who is made when: the first one maybe while a node is still alone."""
        world, rng = self._world, self._rng
        names = _names((HOME_SLOT, next(iter(self._topics.values()))))
        for number, name in enumerate(rng.sample(names, SUBSCRIPTIONS_COUNT)):
            config = SubscriptionConfig(
                topics=tuple(rng.sample(list(self._topics), rng.randint(1, 2))),
                start=rng.choice(("earliest", "earliest", "latest")),
                lease_s=rng.choice((1, 2, 4)),
                max_in_flight=rng.choice((5, 1_000, 1_000)),
                retry=(0.2, 1),
                max_attempts=0,
                dead_letter=f"{name}.dead",
                order=rng.choice(("key", "key", "none")),
                hold_retention=rng.random() < 0.3,
            )
            account = self.ledger.accounts[name] = Account(name, config)
            world.later(rng.uniform(0, 15 if number else 3), self._make, account)
        if self.older:
            world.later(rng.uniform(5, 20), self._upgrade)

    def drain(self) -> None:
        """Consumers ack all that they get until nothing is left, and go."""
        world, ledger = self._world, self.ledger
        self._is_draining = True
        assert world.play_until(lambda: not ledger.left(), DRAINED_S), (
            f"not drained: {ledger.left()}"
        )
        self._is_over = True

    def _request(
        self,
        name: str | None,
        work: Callable[[Delivery], Awaitable[_T]],
        done: Callable[[_T | None], None],
    ) -> None:
        """Asks some node who leads, and there."""
        hosts = self._world.hosts
        asked = self._rng.choice(list(hosts.values())) if hosts else None
        leader = None
        if asked is not None and asked.table is not None and asked.delivery is not None:
            leader = hosts.get(asked.table.leader_id(asked.delivery.slot_for(name)) or "")
        if leader is None or leader.delivery is None:
            done(None)
        else:
            leader.delivery.request(name, work, done)

    def _again(self, call: Callable[..., None], *given: object) -> None:
        self._world.later(self._rng.uniform(0.2, 1), call, *given)

    # --- Owners. ---

    def _make(self, account: Account) -> None:
        """Says that there is to be a subscription, again and again until that is answered."""

        async def put(at: Delivery) -> bool:
            if await at.succession.begin_if_unused():
                # It has to go to the leader of its slot now.
                return False
            if at.all.put(account.name, account.config) == "created":
                self.ledger.look_at_absence(at, account)
            term = self.ledger.term(at, account)
            await at.settled()
            if account.made is None:
                self.ledger.made(account, term)
                for _ in range(CONSUMERS_COUNT):
                    self._again(self._pull, account)
            return True

        if account.made is None:
            self._request(account.name, put, lambda _: None)
            self._again(self._make, account)

    def _upgrade(self) -> None:
        """The last member has the new version, and somebody says that the upgrade is finished."""

        async def finish(at: Delivery) -> bool:
            try:
                await at.succession.finish()
            except Conflict:
                # Nobody else holds the log yet.
                return False
            await at.settled()
            return True

        self.older = ()
        self._request(None, finish, lambda is_done: None if is_done else self._again(self._upgrade))

    # --- Consumers. ---

    def _pull(self, account: Account) -> None:
        async def pull(at: Delivery) -> list[Lease]:
            try:
                live, ask = at.all.ask(
                    account.name, "json", messages_max=self._rng.choice((3, 20)), bytes_max=1 << 20
                )
            except NotFound:
                self.ledger.look_at_absence(at, account)
                raise
            given = await live.pull(ask, _WAIT_S)
            messages = [] if given is None else orjson.loads(b"[%b]" % given.data)
            return [self.ledger.given(at, live, account, message) for message in messages]

        if not self._is_over:
            self._request(account.name, pull, partial(self._work, account))

    def _work(self, account: Account, leases: list[Lease] | None) -> None:
        """Most are done in a moment; some fail, some take as long as a lease or longer, and of some nobody hears again."""
        world, rng = self._world, self._rng
        if leases is None:
            self._again(self._pull, account)
            return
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
        world.later(took_s, self._pull, account)

    def _judge(self, account: Account, verb: Verb, leases: list[Lease]) -> None:
        async def judge(at: Delivery) -> bool:
            ack_ids = [lease.ack_id for lease in leases]
            outcome, written = at.all.judge_now(account.name, verb, ack_ids)
            acked = self.ledger.judged(at.all.get(account.name), account, verb, leases, outcome)
            term = self.ledger.term(at, account)
            if written is not None:
                await asyncio.shield(written)
            await at.settled()
            self.ledger.answered(account, acked, term)
            return True

        def done(is_known: bool | None) -> None:
            if not is_known and self._rng.random() < 0.8:
                self._again(self._judge, account, verb, leases)

        if leases and not self._is_over:
            self._request(account.name, judge, done)


@cache
def _names(shared: tuple[int, ...]) -> list[str]:
    """Names of subscriptions: one in each of these slots, and some in others."""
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
