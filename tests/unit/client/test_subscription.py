"""Consuming a subscription: acks, nacks, leases and shutdown."""

import asyncio

import pytest

from sprawl import errors
from sprawl.client import Client, LeasedMessage, bounds
from sprawl.client.subscriptions import SubscriptionDetails
from sprawl.edge.schemas import responses
from tests.support.fakes.flaky_queue import FlakyQueue
from tests.support.fakes.flaky_server import FlakyServer, Response, problem


@pytest.fixture
async def queue(node: FlakyServer) -> FlakyQueue:
    await node.queue.work("PUT", "", {}, lambda: False)
    return node.queue


async def test_one_page_is_prefetched(queue: FlakyQueue, client: Client) -> None:
    await queue.add(5)
    async with client.subscription("q", prefetch=2) as jobs:
        first = await anext(jobs)
        assert (first.topic, first.text, first.attempt) == ("jobs", "0", 1)
        assert first.id == "aaaaaaaaaaaao-0-0"
        await queue.until(lambda: queue.pulled == [2, 2])
        rest = [await anext(jobs) for _ in range(4)]
        assert [message.text for message in rest] == ["1", "2", "3", "4"]


async def test_acks_in_one_loop_iteration_share_a_request(
    queue: FlakyQueue, client: Client
) -> None:
    await queue.add(20)
    async with client.subscription("q") as jobs:
        messages = await jobs.fetch(20)
        answers = await asyncio.gather(*(message.ack() for message in messages))
        assert answers == [True] * 20
        assert queue.settlements == [("ack", list(range(20)), {})]
        assert not await messages[0].ack(), "only the first settlement takes effect"
        assert not await messages[0].nack()
    assert len(queue.settlements) == 1


async def test_many_tasks_share_a_subscription(
    queue: FlakyQueue, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bounds, "ACK_IDS_MAX", 3)
    await queue.add(40)
    async with client.subscription("q", prefetch=10) as jobs:

        async def handle() -> None:
            async for message in jobs:
                async with message:
                    await asyncio.sleep(0)

        handlers = [asyncio.create_task(handle()) for _ in range(8)]
        await queue.until(lambda: len(queue.done) == 40)
        await jobs.drain()
        await asyncio.gather(*handlers)
    assert sorted(queue.done) == list(range(40))
    assert max(len(offsets) for _, offsets, _ in queue.settlements) == 3


async def test_context_manager_settles_by_outcome(queue: FlakyQueue, client: Client) -> None:
    await queue.add(4)
    async with client.subscription("q") as jobs:
        done, failed, settled, stopped = await jobs.fetch(4)
        async with done:
            pass
        with pytest.raises(ZeroDivisionError):
            async with failed:
                _ = 1 / 0
        async with settled:
            await settled.term("no such order")
        with pytest.raises(asyncio.CancelledError):
            async with stopped:
                raise asyncio.CancelledError
    assert queue.settlements == [
        ("ack", [0], {}),
        ("nack", [1], {"reason": "ZeroDivisionError: division by zero"}),
        ("term", [2], {"reason": "no such order"}),
        ("nack", [3], {"delay_s": 0}),
    ]


@pytest.mark.parametrize(
    "failure", ["drop", "drop-after", "hang", problem(503, "busy"), Response(502, b"a proxy's page")],
    ids=["drop", "drop-after", "hang", "503", "proxy"],
)  # fmt: skip
async def test_ack_without_response_is_retried(
    queue: FlakyQueue, client: Client, failure: Response | str
) -> None:
    await queue.add(1)
    async with client.subscription("q") as jobs:
        (message,) = await jobs.fetch(1)
        queue.script["ack"].append(failure)
        effect = await message.ack()
    assert effect is (None if failure == "drop-after" else True)
    assert queue.done == [0]


@pytest.mark.parametrize("verb", ["ack", "nack", "term"])
async def test_retried_settlement_does_not_claim_uncertain_success(
    queue: FlakyQueue, client: Client, verb: str
) -> None:
    """The first attempt is lost, and another consumer leases the message before the retry."""
    await queue.add(1)
    async with client.subscription("q") as jobs:
        (message,) = await jobs.fetch(1)
        await queue.end_leases(gives_again=False)
        queue.script[verb].append("drop")
        assert await getattr(message, verb)() is None
    assert queue.done == []


async def test_retried_extension_of_expired_lease_has_no_effect(
    queue: FlakyQueue, client: Client
) -> None:
    await queue.add(1)
    async with client.subscription("q") as jobs:
        (message,) = await jobs.fetch(1)
        await queue.end_leases(gives_again=False)
        queue.script["extend"].append("drop")
        assert await message.extend(5) is False


async def test_settling_after_lease_expiry_has_no_effect(queue: FlakyQueue, client: Client) -> None:
    await queue.add(2)
    async with client.subscription("q") as jobs:
        first, second = await jobs.fetch(2)
        await queue.end_leases(gives_again=False)
        assert not await first.ack()
        assert not await second.extend(5)
    assert queue.done == []


async def test_unknown_ack_id_raises(queue: FlakyQueue, client: Client) -> None:
    await queue.add(1)
    async with client.subscription("q") as jobs:
        (message,) = await jobs.fetch(1)
        queue.script["ack"].append(Response(body=b'{"results":["forged"]}'))
        with pytest.raises(errors.BadAnswer):
            await message.ack()


async def test_leases_are_extended_while_their_messages_are_held(
    queue: FlakyQueue, client: Client
) -> None:
    assert queue.config is not None
    queue.config["lease_s"] = 0.1
    await queue.add(3)
    async with client.subscription("q") as jobs:
        messages = await jobs.fetch(3)
        await queue.until(lambda: ("extend", [0, 1, 2], {"lease_s": 0.1}) in queue.settlements)
        await messages.pop().ack()
        messages.pop()  # unreferenced, so its lease is left to expire
        begun = len(queue.settlements) + 1
        await queue.until(lambda: len(queue.settlements) > begun + 2)
        assert {(verb, *offsets) for verb, offsets, _ in queue.settlements[begun:]} == {
            ("extend", 0)
        }


async def test_redelivery_of_held_message_is_handled_once(
    queue: FlakyQueue, client: Client
) -> None:
    """Simulate a node that lost its leases in a restart."""
    await queue.add(4)
    async with client.subscription("q", prefetch=4) as jobs:
        begun = await anext(jobs)
        await queue.until(lambda: len(queue.pulled) == 2)
        await queue.end_leases(gives_again=True)
        await queue.until(lambda: len(queue.pulled) == 2)
        await queue.add(1)
        handled = [begun, *[await anext(jobs) for _ in range(4)]]
        assert [message.text for message in handled] == ["0", "1", "2", "3", "4"]
        assert all(await asyncio.gather(*(message.ack() for message in handled)))
    assert queue.done == [0, 1, 2, 3, 4]


async def test_message_leased_to_another_consumer_is_not_yielded(
    queue: FlakyQueue, client: Client
) -> None:
    assert queue.config is not None
    queue.config["lease_s"] = 0.1
    await queue.add(3)
    async with client.subscription("q") as jobs:
        begun = await anext(jobs)
        await queue.end_leases(gives_again=False)
        while not begun.lease.is_lost:  # all three were extended in one request
            await asyncio.sleep(0.01)
        await queue.add(1)
        assert (await anext(jobs)).text == "3"


async def test_a_skipped_message_is_yielded_when_it_is_redelivered(
    queue: FlakyQueue, client: Client
) -> None:
    await queue.add(2)
    async with client.subscription("q") as jobs:
        await (await anext(jobs)).ack()
        jobs._page[0].lease.is_lost = True  # As after a start that the node has rejected.
        waiting = asyncio.ensure_future(anext(jobs))
        await asyncio.sleep(0)
        await queue.end_leases(gives_again=True)
        assert (await asyncio.wait_for(waiting, 60)).text == "1"


async def test_drain_releases_unstarted_messages(queue: FlakyQueue, client: Client) -> None:
    await queue.add(3)
    async with client.subscription("q") as jobs:
        begun = await anext(jobs)
        under_way = begun.ack()
        await jobs.drain()
        assert under_way.done()
        assert queue.settlements == [("ack", [0], {}), ("nack", [1, 2], {"untried": True})]
        assert [message async for message in jobs] == []
        with pytest.raises(errors.Closed):
            await jobs.fetch(1)


@pytest.mark.parametrize("is_failure", [False, True])
async def test_close_releases_started_messages(
    queue: FlakyQueue, client: Client, is_failure: bool
) -> None:
    await queue.add(2)
    kept: list[LeasedMessage] = []
    with pytest.raises(ValueError if is_failure else asyncio.CancelledError):  # noqa: PT012
        async with client.subscription("q") as jobs:
            kept.append(await anext(jobs))
            raise ValueError("bad") if is_failure else asyncio.CancelledError
    begun = ("nack", [0], {"reason": "ValueError: bad"} if is_failure else {"delay_s": 0})
    assert queue.settlements == [("nack", [1], {"untried": True}), begun]


@pytest.mark.medium
@pytest.mark.parametrize(
    "failure", ["drop", "hang", problem(503, "draining"), Response(body=b'{"messages":[]}')],
    ids=["drop", "hang", "503", "idle"],
)  # fmt: skip
async def test_iteration_survives_timeouts_and_restarts(
    queue: FlakyQueue, client: Client, failure: Response | str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bounds, "FOLLOW_WAIT_S", 0.2)
    queue.script["pull"].extend([failure] * 3)
    async with client.subscription("q") as jobs:
        taking = asyncio.ensure_future(anext(jobs))
        await queue.until(lambda: len(queue.pulled) == 1)
        await queue.add(1)
        assert (await taking).text == "0"


async def test_subscription_is_created_with_topics_and_looked_up_without(
    node: FlakyServer, client: Client
) -> None:
    with pytest.raises(errors.NotFound):
        await client.subscription("q").__aenter__()
    with pytest.raises(errors.InvalidRequest):
        client.subscription("q", lease_s=5)
    made = client.subscription("q", topics=["a.>"], from_="earliest", headers={"kind": "x"})
    async with made as jobs:
        config = {"topics": ["a.>"], "from": "earliest", "filter": {"headers": {"kind": "x"}}}
        assert node.queue.config is not None
        assert node.queue.config.items() >= config.items()
        waiting = asyncio.ensure_future(anext(jobs))
        await node.queue.until(lambda: len(node.queue.pulled) == 1)
        node.queue.config = None
        await node.queue.add(0)
        with pytest.raises(errors.NotFound):
            await waiting


def test_details_include_every_response_field() -> None:
    assert set(SubscriptionDetails.__struct_fields__) == set(responses.Subscription.__annotations__)


async def test_fetch_can_wait_longer_than_request_timeout(
    queue: FlakyQueue, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bounds, "FOLLOW_WAIT_S", 0.0)
    async with client.subscription("q") as jobs:
        fetching = asyncio.ensure_future(jobs.fetch(20_000, 3_600))
        await queue.until(lambda: len(queue.pulled) > 2)
        await queue.add(1)
        (message,) = await fetching
        assert await message.nack(untried=True)
        assert await jobs.fetch(1, 0)
    assert set(queue.pulled) == {10_000, 1}
    assert queue.settlements[0] == ("nack", [0], {"untried": True})


async def test_no_prefetch_without_explicit_acks(queue: FlakyQueue, client: Client) -> None:
    assert queue.config is not None
    queue.config["ack"] = "auto"
    await queue.add(3)
    async with client.subscription("q") as jobs:
        assert [(await anext(jobs)).text for _ in range(2)] == ["0", "1"]
        async with await anext(jobs):
            pass
    assert (queue.pulled, queue.settlements) == ([1, 1, 1], [])


async def test_delete_succeeds_after_lost_response(queue: FlakyQueue, client: Client) -> None:
    queue.script[""].append("drop-after")
    await client.subscriptions().delete("q")
    with pytest.raises(errors.NotFound):
        await client.subscriptions().delete("q")
