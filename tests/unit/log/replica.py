"""A ``Storage`` that can drop a slot and receive it again."""

import shutil

from sprawl._native import Replicas, slot_of
from sprawl.limits import SLOTS_COUNT
from tests.support.storage.local import Storage
from tests.support.storage.storage_nodes import feed

SLOT = slot_of("gone", 0)
ALL = [(slot, 1) for slot in range(SLOTS_COUNT)]


class Replica(Storage):
    def open(self):
        super().open()
        self.replicas = Replicas(self.engine)
        self.tier.floors.use(self.replicas, self.end_tick)

    def end_tick(self):
        self.engine.end_tick(self.now_ns)
        self.tier.committer.wake()

    async def drop(self, **options):
        self.replicas.rest([(SLOT, 1)], self.now_ns)
        await self.tier.floors.drop([SLOT], **options)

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

    def stored_bytes(self):
        return sum(len(value) for _, value in self.tier.store.iter_fragments(0))

    def totals(self, topic):
        held = self.held(topic)
        return held["low_offset"], held["high_offset"], held["records"], held["bytes"]

    def record_crashes(self, monkeypatch):
        """Return a list that gains a copy of the directory after each transaction."""
        copies = []
        for name in ("put_commit", "rewrite"):

            def write(*arguments, original=getattr(self.tier.store, name), **options):  # noqa: B008
                original(*arguments, **options)
                target = self.directory.with_name(f"crash-{len(copies)}")
                copies.append(shutil.copytree(self.directory, target))

            monkeypatch.setattr(self.tier.store, name, write)
        return copies
