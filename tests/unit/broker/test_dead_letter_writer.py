"""The dead-letter writer on a real engine, with a leader and a disk that a test can stall."""

import asyncio
from hashlib import blake2b
from types import SimpleNamespace

import pytest

from sprawl._native import decode_batches
from sprawl.broker.dead_letters.writer import DeadLetterWriter
from sprawl.broker.messages.publish import publish_records_local
from sprawl.broker.outcomes.writer import OutcomeWriter
from sprawl.errors import Timeout
from sprawl.system.clock import SECOND_NS
from tests.support.fakes.delivery import DeliveryHarness
from tests.support.polling import async_until


class Broker(DeliveryHarness):
    """Stands in for the writer's router and disk."""

    def __init__(self):
        super().__init__()
        self.requests = []
        self.stalled_topics = {}
        self.lost_responses_count = 0
        self.disk_is_synced = asyncio.Event()
        self.disk_is_synced.set()
        view = SimpleNamespace(now_ns=lambda: self.now_ns)
        self.writer = DeadLetterWriter(
            self.engine,
            self,
            self,
            view,
            lambda _, work: asyncio.create_task(work),
        )
        self.all.scheduler.outcomes = OutcomeWriter(
            self.engine, self, self.writer, lambda _, work: asyncio.create_task(work)
        )

    def schedule_tick(self):
        self.engine.end_tick(self.now_ns)

    async def synced(self, _mark):
        await self.disk_is_synced.wait()

    async def run(self, request):
        self.requests.append(request)
        if request.topic in self.stalled_topics:
            await self.stalled_topics[request.topic].wait()
        result = await publish_records_local(self.engine, self, request, self.now_ns)
        if self.lost_responses_count:
            self.lost_responses_count -= 1
            raise Timeout("the outcome is unknown", code="leader_lost")
        return result

    async def terminate(self, name):
        messages = await self.pull(name)
        await self.all.acks.apply(name, "term", [message["ack_id"] for message in messages])
        return messages

    async def until_stored(self, name, count):
        await async_until(lambda: self.all.table.get(name).native.dead_count == count)

    def sent_counts(self):
        return [len(decode_batches(request.batch)) for request in self.requests]


@pytest.fixture
async def broker():
    broker = Broker()
    broker.put("work")
    yield broker
    broker.writer.stop()


def jobs(count, payload="job", **fields):
    return [{"payload": payload, **fields}] * count


async def test_a_termination_wakes_the_writer_which_sends_one_batch(broker):
    broker.publish("jobs", *jobs(50))
    await broker.terminate("work")
    await broker.until_stored("work", 50)
    assert broker.sent_counts() == [50]


async def test_nothing_is_published_before_the_termination_is_durable(broker):
    broker.publish("jobs", *jobs(1))
    broker.disk_is_synced.clear()
    await broker.terminate("work")
    live = broker.all.table.get("work")
    await live.wait_until_appended()
    assert broker.writer.current_attempt(live) is not None and not broker.requests
    broker.disk_is_synced.set()
    await broker.until_stored("work", 1)


async def test_a_stalled_subscription_does_not_delay_another(broker):
    broker.put("slow", dead_letter="stalled")
    broker.stalled_topics["stalled"] = asyncio.Event()
    broker.publish("jobs", *jobs(3))
    await broker.terminate("slow")
    await broker.terminate("work")
    await broker.until_stored("work", 3)
    assert len(broker.all.table.get("slow").native.dead(9)) == 3
    broker.stalled_topics["stalled"].set()
    await broker.until_stored("slow", 3)


async def test_new_dead_letters_are_sent_without_the_rejected_ones(broker):
    broker.engine.topics.put("dead", {"max_message_bytes": 1_024})
    broker.publish("jobs", *jobs(20, "x" * 2_000), *jobs(1))
    await broker.terminate("work")
    await broker.until_stored("work", 1)
    broker.publish("jobs", *jobs(2))
    await broker.terminate("work")
    await broker.until_stored("work", 3)
    assert broker.sent_counts() == [21, 2]
    (rejected,) = await broker.writer.flush(broker.all.table.get("work"))
    assert (rejected.topic, rejected.code) == ("jobs", "too_large")


async def test_a_retry_in_other_batches_stores_no_duplicate(broker):
    broker.lost_responses_count = 1
    broker.publish("jobs", *jobs(10))
    await broker.terminate("work")
    await async_until(lambda: not broker.lost_responses_count)
    broker.publish("jobs", *jobs(5))
    broker.now_ns += 2 * SECOND_NS
    await broker.terminate("work")
    await broker.until_stored("work", 15)
    assert broker.engine.topics.get("dead")["partitions"][0]["records"] == 15


async def test_a_seek_during_the_publish_settles_nothing(broker):
    broker.stalled_topics["dead"] = asyncio.Event()
    broker.publish("jobs", *jobs(1))
    await broker.terminate("work")
    live = broker.all.table.get("work")
    await async_until(lambda: broker.requests)
    live.native.seek("earliest", broker.now_ns)
    await broker.terminate("work")
    broker.stalled_topics["dead"].set()
    await broker.until_stored("work", 1)
    assert broker.engine.topics.get("dead")["partitions"][0]["records"] == 2


async def test_the_key_is_that_of_earlier_releases(broker):
    broker.publish("jobs", *jobs(1))
    (message,) = await broker.terminate("work")
    await broker.until_stored("work", 1)
    secret = broker.all.table.get("work").number.to_bytes(8)
    key = blake2b(f"0/{message['id']}".encode(), key=secret, digest_size=16).hexdigest()
    ((*_, sent_key, _content_type),) = decode_batches(broker.requests[0].batch)
    assert sent_key == key
