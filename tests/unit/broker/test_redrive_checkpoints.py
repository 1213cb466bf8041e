"""A redrive's checkpoint is split if it is large, and loads only if it is complete."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

import pytest

from sprawl.broker.dead_letters import redrive_store
from sprawl.broker.dead_letters.redrive_ledger import Ledger


class Store(redrive_store.RedriveStore):
    """Keeps the checkpoints in a list, whose removed entries are None."""

    def __init__(self, records):
        engine = MagicMock(topics=MagicMock(purge=self._purge))
        live = SimpleNamespace(slot=1, number=1)
        super().__init__(live, MagicMock(), engine, AsyncMock(), None, charged_topics=lambda _: "")
        self.records = records

    def _purge(self, _topic, offsets):
        self.records[: offsets[0]] = [None] * offsets[0]

    def _append(self, record, _what):
        headers = {name.decode(): value.decode() for name, value in record.headers}
        self.records.append(SimpleNamespace(data=record.value, headers=headers))

    def _offset_range(self, topic):
        return range(len(self.records) if topic.endswith(".state") else 0)

    async def _read(self, topic, _start):
        for offset in self._offset_range(topic):
            if self.records[offset]:
                yield self.records[offset]


@pytest.fixture(autouse=True)
def small_parts(monkeypatch):
    monkeypatch.setattr(redrive_store, "_PART_BYTES_MAX", 16)


def ledger_up_to(end):
    ledger = Ledger()
    ledger.marks("id", 0).add("redrive", 0, end)
    return ledger


async def test_a_crash_within_a_split_checkpoint_leaves_the_previous_one():
    store = Store([])
    await store.save(ledger_up_to(1))
    first = list(store.records)
    await store.save(ledger_up_to(2))
    second = store.records[len(first) :]
    assert len(second) > 1 and not any(store.records[: len(first)])
    for count in range(len(second)):
        torn = first + second[:count]
        assert await Store(torn).load() == ledger_up_to(1)
        assert await Store(torn + second).load() == ledger_up_to(2)


async def test_a_small_checkpoint_stays_whole(monkeypatch):
    monkeypatch.setattr(redrive_store, "_PART_BYTES_MAX", 1024)
    store = Store([])
    await store.save(ledger_up_to(1))
    assert [one.headers for one in store.records] == [{}]
    assert await store.load() == ledger_up_to(1)
