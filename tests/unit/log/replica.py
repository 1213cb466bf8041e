"""A ``Storage`` that can drop a slot and receive it again."""

from sprawl._native import slot_of
from sprawl.limits import SLOTS_COUNT
from tests.support.storage.copies import feed
from tests.support.storage.local import Storage

SLOT = slot_of("gone", 0)
ALL = [(slot, 1) for slot in range(SLOTS_COUNT)]


class Replica(Storage):
    def open(self):
        super().open()
        self.replicas = self.engine.replicas
        self.tier.slot_dropper.use(self.replicas, self.end_tick)

    def end_tick(self):
        self.engine.end_tick(self.now_ns)
        self.tier.committer.wake()

    async def drop(self, **options):
        self.replicas.rest([(SLOT, 1)], self.now_ns)
        await self.tier.slot_dropper.drop([SLOT], **options)

    async def restart(self, directory=None):
        assert await self.tier.stop()
        self.number = 2 if directory else self.number + 1
        self.directory = directory or self.directory
        self.open()

    async def catch_up(self, leader):
        self.now_ns = leader.now_ns
        self.replicas.follow(ALL, 0, self.now_ns)
        for node in (self, leader):
            node.replicas.lose_peer(0)
        await feed(leader, self)
        await self.tier.evict_memory()

    def totals(self, topic):
        held = self.held(topic)
        return held["low_offset"], held["high_offset"], held["records"], held["bytes"]
