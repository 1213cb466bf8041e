"""Node variants that transfer slot leadership, either continuously or once to spread it evenly."""

import asyncio
import random
from typing import Final

from sprawl.cli.node import main
from sprawl.cluster.membership import components
from sprawl.cluster.replication.drivers import replication as driver
from sprawl.limits import SLOTS_COUNT

# Minimum and maximum interval between transfers.
_EVERY_S: Final = (1, 3)


class _RandomTransfers(driver.Replication):
    """As coordinator, repeatedly transfer a random range of slots to a random replica."""

    async def run(self) -> None:
        self._spawn("test.move", self._move_on())
        await super().run()

    async def _move_on(self) -> None:
        draw = random.Random()
        while True:
            await asyncio.sleep(draw.uniform(*_EVERY_S))
            if self.may_balance:
                first = draw.randrange(1, SLOTS_COUNT)
                self.move(
                    range(first, SLOTS_COUNT), draw.choice(sorted(self.replicator.storage_nodes))
                )


class _Spread(driver.Replication):
    """As the first coordinator, transfer a third of the slots to each peer and keep slot 0."""

    async def run(self) -> None:
        self._spawn("test.spread", self._spread())
        await super().run()

    async def _spread(self) -> None:
        while not self.may_balance:
            await asyncio.sleep(0.1)
        names = sorted(self.replicator.storage_nodes)
        for first, name in enumerate(names):
            while self.replicator.context.table.leader_id(first) != name:
                self.move(range(first, SLOTS_COUNT, len(names)), name)
                await asyncio.sleep(0.1)


def run(replication: type[driver.Replication]) -> int:
    """Run a node with the given replication driver."""
    driver.Replication = replication  # type: ignore[misc]
    components.Replication = replication  # type: ignore[attr-defined,misc]
    return main()


def spread() -> int:
    """Run a node that spreads leadership evenly over a three-node cluster."""
    return run(_Spread)


def transfer() -> int:
    """Run a node that transfers leadership continuously."""
    return run(_RandomTransfers)
