"""A node whose cluster moves the leaders of slots: again and again, whatever they have to do, or once to every node."""

import asyncio
import random
from typing import Final

from sprawl.cli.node import main
from sprawl.cluster.membership import cluster
from sprawl.cluster.replication import driver
from sprawl.limits import SLOTS_COUNT

# Seconds from one move to the next, at least and at most.
_EVERY_S: Final = (1, 3)


class _Restless(driver.Replication):
    """Of the home: some slots go to some replica, slot 0 among them now and then."""

    async def run(self) -> None:
        self._spawn("test.move", self._move_on())
        await super().run()

    async def _move_on(self) -> None:
        draw = random.Random()
        while True:
            await asyncio.sleep(draw.uniform(*_EVERY_S))
            if self.may_spread:
                first = draw.randrange(1, SLOTS_COUNT)
                self.move(
                    range(first, SLOTS_COUNT), draw.choice(sorted(self._replicator.storage_nodes))
                )


class _Spread(driver.Replication):
    """Of the first home: it gives a third of the slots to each of the two others, and keeps slot 0."""

    async def run(self) -> None:
        self._spawn("test.spread", self._spread())
        await super().run()

    async def _spread(self) -> None:
        while not self.may_spread:
            await asyncio.sleep(0.1)
        names = sorted(self._replicator.storage_nodes)
        for first, name in enumerate(names):
            while self._replicator.context.table.leader_id(first) != name:
                self.move(range(first, SLOTS_COUNT, len(names)), name)
                await asyncio.sleep(0.1)


def run(replication: type[driver.Replication]) -> int:
    """Runs a node whose slots are moved so."""
    driver.Replication = replication  # type: ignore[misc]
    cluster.Replication = replication  # type: ignore[attr-defined,misc]
    return main()


def spread() -> int:
    """Runs a node of which every one of three leads some."""
    return run(_Spread)


if __name__ == "__main__":
    raise SystemExit(run(_Restless))
