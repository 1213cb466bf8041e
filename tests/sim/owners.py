"""Simulated administrators that create, update, seek and delete subscriptions.

Each runs one operation at a time, retries it until it succeeds, and then updates the ledger.
"""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from sprawl.errors import NotFound
from tests.sim.delivery import Delivery
from tests.sim.ledger import NONE, Account, Debt

if TYPE_CHECKING:
    from tests.sim.consumers import Consumers
    from tests.sim.world import World

# No new change starts after this many seconds.
CHANGES_S: Final = 24


class Owner:
    """Administers one subscription name."""

    def __init__(self, world: "World", consumers: "Consumers", account: Account) -> None:
        self._world: Final = world
        self._rng: Final = world.rng
        self._consumers: Final = consumers
        self._ledger: Final = consumers.ledger
        self._account: Final = account
        # Half of the subscriptions are never changed.
        self._end_ns: Final = world.now_ns + self._rng.choice((0, CHANGES_S * 10**9))
        self._began_ns = 0

    def make(self) -> None:
        """Create the subscription, then start its consumers."""
        self._begin(self._account.config.start)
        self._put()

    def _until_done(
        self, work: Callable[[Delivery], Awaitable[bool]], then: Callable[[], None]
    ) -> None:
        def done(is_done: bool | None) -> None:
            if is_done:
                then()
            else:
                self._consumers.again(self._until_done, work, then)

        self._consumers.request(self._account.name, work, done)

    def _begin(self, start: str) -> None:
        """Mark the start of a change that may move partitions to the position ``start``."""
        account = self._account
        account.is_changing, self._began_ns = True, self._world.now_ns
        if start == "latest":
            account.unskipped = NONE

    def _owe(self, topic: str, start: str) -> None:
        first = len(self._world.messages) if start == "latest" else 0
        self._account.debts[topic] = Debt(first, self._began_ns)

    def _end(self) -> None:
        account = self._account
        account.is_changing = False
        account.unskipped = min(account.unskipped, len(self._world.messages))
        self._world.later(self._rng.uniform(0, 6), self._change)

    def _change(self) -> None:
        if self._world.now_ns < self._end_ns:
            self._rng.choice((self._seek, self._replace, self._replace, self._delete))()

    def _put(self) -> None:
        account, config = self._account, self._account.config

        async def put(at: Delivery) -> bool:
            positions = await at.all.positions.resolve(account.name, config, config.start)
            if at.all.put(account.name, config, replaces=True, positions=positions) == "created":
                self._ledger.check_absence(at, account)
            live, term = at.all.table.get(account.name), self._ledger.term(at, account)
            self._ledger.check_presence(at, account, live)
            await at.wait_durable()
            kept = account.debts if live.number == account.number else {}
            account.debts = {topic: kept[topic] for topic in config.topics if topic in kept}
            for topic in config.topics:
                if topic not in kept:
                    self._owe(topic, config.start)
            if not account.number:
                self._consumers.come(account)
            account.made, account.number = term, live.number
            return True

        self._until_done(put, self._end)

    def _next_config(self, topics: tuple[str, ...]) -> None:
        before = self._account.config
        config = replace(
            before,
            topics=topics,
            start=self._rng.choice(("earliest", "earliest", "latest")),
            # Keep all configurations distinct.
            retry=(before.retry[0] + 0.001, 1),
            hold_retention=before.hold_retention != (self._rng.random() < 0.2),
        )
        self._account.configs.append(config)
        self._begin(config.start)

    def _replace(self) -> None:
        """Update the subscription by adding or removing a topic, usually one it had before."""
        configs, rng = self._account.configs, self._rng
        topics = set(configs[-1].topics)
        had = sorted({topic for config in configs for topic in config.topics})
        topics ^= {rng.choice(had if rng.random() < 0.7 else list(self._consumers.topics))}
        self._next_config(tuple(sorted(topics)) or configs[-1].topics)
        self._world.outcomes["replaced"] += 1
        self._put()

    def _delete(self) -> None:
        """Delete the subscription and create it again."""
        account = self._account

        async def delete(at: Delivery) -> bool:
            try:
                live, term = at.all.table.get(account.name), self._ledger.term(at, account)
            except NotFound:
                # An earlier attempt may have deleted it without being committed.
                return True
            at.all.delete(account.name)
            await at.wait_durable()
            account.deleted[live.number] = term
            return True

        account.made = None
        self._next_config(account.config.topics)
        self._world.outcomes["deleted"] += 1
        self._until_done(delete, self._put)

    def _seek(self) -> None:
        account, start = self._account, self._rng.choice(("earliest", "latest"))
        # Only passes with a confirmed ack are known to be committed.
        runs = [
            run for key, run in account.runs.items() if run.settled and key[0] == account.number
        ]

        async def seek(at: Delivery) -> bool:
            live = at.all.table.get(account.name)
            known = [topic for topic in live.config.topics if live.native.reads(topic, 0)]
            positions = await at.all.positions.resolve(account.name, live.config, start)
            if at.all.table.get(account.name) is not live:
                return False
            account.seeks_count += 1
            if (elsewhere := at.all.seek(account.name, start, positions)) is not None:
                await elsewhere
            await at.wait_durable()
            if (live.number, live.config) != (account.number, account.config):
                return False
            for topic in account.debts if start == "latest" else known:
                self._owe(topic, start)
            ended = [run for run in runs if run.topic in known]
            self._ledger.sought(ended, self._consumers.topics)
            return True

        self._begin(start)
        self._world.outcomes["sought"] += 1
        self._until_done(seek, self._end)
