"""Memory use and message order of ``sprawlctl sub --last``."""

import tracemalloc

import pytest

from sprawl.cli.ctl.messages import last_messages
from sprawl.cli.ctl.messages.last_messages import find_last, read_batch, split_batches
from sprawl.client import Message

pytestmark = pytest.mark.medium


class FakeReader:
    def __init__(self, messages):
        self._messages, self.aclose = messages, messages.aclose

    def __aiter__(self):
        return self._messages

    def include_times(self):
        return self


class FakeClient:
    """Serves two partitions of 100 kB messages with alternating timestamps."""

    def __init__(self):
        self.offsets = list(range(0, 300, 3))

    def read(self, topic, **options):
        return FakeReader(self._generate(topic, **options))

    async def _generate(self, topic, *, from_, partition, limit, **_):
        start = int(from_.removeprefix("offset:"))
        for offset in [one for one in self.offsets if one >= start][:limit]:
            yield Message(
                topic, "id", partition, offset, offset + partition, None, bytes(100_000), []
            )


@pytest.fixture
def client(monkeypatch):
    monkeypatch.setattr(last_messages, "places_of", lambda _: {("id", 0): 300, ("id", 1): 300})
    return FakeClient()


async def test_memory_is_limited_by_the_batch_size(client, monkeypatch):
    monkeypatch.setattr(last_messages, "_BATCH_BYTES_MAX", 1_000_000)
    timestamps = []
    tracemalloc.start()
    try:
        positions, _ = await find_last(client, "t", "", 151, None)
        for batch in split_batches(positions):
            timestamps += [one.timestamp_ms for one in await read_batch(client, batch, None)]
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert timestamps == [number for number in range(300) if number % 3 < 2][-151:]
    assert peak_bytes < 3_000_000


async def test_messages_removed_after_the_search_are_omitted(client):
    positions, _ = await find_last(client, "t", "", 4, None)
    client.offsets = [297, 300]
    assert [one.offset for one in await read_batch(client, positions, None)] == [297, 297]
