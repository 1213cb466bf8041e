"""Consuming a subscription: verdicts, leases, the end."""

import asyncio

import pytest

from sprawl import errors
from sprawl.client import Client, LeasedMessage, bounds
from sprawl.client.subscriptions import SubscriptionDetails
from sprawl.edge.schemas import responses
from tests.unit.client.flaky_queue import FlakyQueue
from tests.unit.client.flaky_server import Answer, FlakyServer, problem


@pytest.fixture
async def queue(node: FlakyServer) -> FlakyQueue:
    await node.queue.work("PUT", "", {}, lambda: False)
    return node.queue


async def test_messages_are_taken_a_page_ahead(queue: FlakyQueue, client: Client) -> None:
    await queue.add(5)
    async with client.subscription("q", prefetch=2) as jobs:
        first = await anext(jobs)
        assert (first.topic, first.text, first.attempt) == ("jobs", "0", 1)
        assert first.id == "aaaaaaaaaaaao-0-0"
        await queue.until(lambda: queue.pulled == [2, 2])
        rest = [await anext(jobs) for _ in range(4)]
        assert [message.text for message in rest] == ["1", "2", "3", "4"]


async def test_acks_of_one_turn_are_one_request(queue: FlakyQueue, client: Client) -> None:
    await queue.add(20)
    async with client.subscription("q") as jobs:
        messages = await jobs.fetch(20)
        answers = await asyncio.gather(*(message.ack() for message in messages))
        assert answers == [True] * 20
        assert queue.said == [("ack", list(range(20)), {})]
        assert not await messages[0].ack(), "the first verdict counts"
        assert not await messages[0].nack()
    assert len(queue.said) == 1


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
    assert max(len(offsets) for _, offsets, _ in queue.said) == 3


async def test_a_block_settles_by_how_it_ends(queue: FlakyQueue, client: Client) -> None:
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
    assert queue.said == [
        ("ack", [0], {}),
        ("nack", [1], {"reason": "ZeroDivisionError: division by zero"}),
        ("term", [2], {"reason": "no such order"}),
        ("nack", [3], {"delay_s": 0}),
    ]


@pytest.mark.parametrize(
    "failure", ["drop", "drop-after", "hang", problem(503, "busy"), Answer(502, b"a proxy's page")],
    ids=["drop", "drop-after", "hang", "503", "proxy"],
)  # fmt: skip
async def test_an_ack_without_an_answer_is_repeated(
    queue: FlakyQueue, client: Client, failure: Answer | str
) -> None:
    await queue.add(1)
    async with client.subscription("q") as jobs:
        (message,) = await jobs.fetch(1)
        queue.script["ack"].append(failure)
        effect = await message.ack()
    assert effect is (None if failure == "drop-after" else True)
    assert queue.done == [0]


@pytest.mark.parametrize("verb", ["ack", "nack", "term"])
async def test_a_repeated_verdict_claims_no_effect_that_it_may_not_have_had(
    queue: FlakyQueue, client: Client, verb: str
) -> None:
    """The first try never came to the node, and before the next one somebody else had the message."""
    await queue.add(1)
    async with client.subscription("q") as jobs:
        (message,) = await jobs.fetch(1)
        await queue.end_leases(gives_again=False)
        queue.script[verb].append("drop")
        assert await getattr(message, verb)() is None
    assert queue.done == []


async def test_a_repeated_extension_of_a_lease_that_is_over_has_no_effect(
    queue: FlakyQueue, client: Client
) -> None:
    await queue.add(1)
    async with client.subscription("q") as jobs:
        (message,) = await jobs.fetch(1)
        await queue.end_leases(gives_again=False)
        queue.script["extend"].append("drop")
        assert await message.extend(5) is False


async def test_a_verdict_after_the_lease_has_no_effect(queue: FlakyQueue, client: Client) -> None:
    await queue.add(2)
    async with client.subscription("q") as jobs:
        first, second = await jobs.fetch(2)
        await queue.end_leases(gives_again=False)
        assert not await first.ack()
        assert not await second.extend(5)
    assert queue.done == []


async def test_an_ack_id_that_the_node_does_not_know_is_an_error(
    queue: FlakyQueue, client: Client
) -> None:
    await queue.add(1)
    async with client.subscription("q") as jobs:
        (message,) = await jobs.fetch(1)
        queue.script["ack"].append(Answer(body=b'{"results":["forged"]}'))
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
        await queue.until(lambda: ("extend", [0, 1, 2], {"lease_s": 0.1}) in queue.said)
        await messages.pop().ack()
        messages.pop()  # forgotten: it comes again by itself
        begun = len(queue.said) + 1
        await queue.until(lambda: len(queue.said) > begun + 2)
        assert {(verb, *offsets) for verb, offsets, _ in queue.said[begun:]} == {("extend", 0)}


async def test_a_handler_that_hangs_loses_its_message(
    queue: FlakyQueue, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    await queue.add(1)
    async with client.subscription("q") as jobs:
        (hanging,) = await jobs.fetch(1)
        now_s = asyncio.get_running_loop().time()
        assert hanging.lease.is_kept(now_s + bounds.HOLD_S_MAX - 1)
        monkeypatch.setattr(bounds, "HOLD_S_MAX", 0)
        await queue.end_leases(gives_again=True)
        (again,) = await jobs.fetch(1)
        assert (again.text, again.attempt) == (hanging.text, 2)


async def test_what_is_given_again_while_it_is_held_is_handled_once(
    queue: FlakyQueue, client: Client
) -> None:
    """As after a restart of the node, which has forgotten who had what."""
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


async def test_what_somebody_else_has_by_now_is_not_handed_out(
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


async def test_a_drain_gives_back_what_nobody_has_begun(queue: FlakyQueue, client: Client) -> None:
    await queue.add(3)
    async with client.subscription("q") as jobs:
        begun = await anext(jobs)
        under_way = begun.ack()
        await jobs.drain()
        assert under_way.done()
        assert queue.said == [("ack", [0], {}), ("nack", [1, 2], {"untried": True})]
        assert [message async for message in jobs] == []
        with pytest.raises(errors.Closed):
            await jobs.fetch(1)


@pytest.mark.parametrize("is_failure", [False, True])
async def test_the_end_gives_back_what_was_begun(
    queue: FlakyQueue, client: Client, is_failure: bool
) -> None:
    await queue.add(2)
    kept: list[LeasedMessage] = []
    with pytest.raises(ValueError if is_failure else asyncio.CancelledError):  # noqa: PT012
        async with client.subscription("q") as jobs:
            kept.append(await anext(jobs))
            raise ValueError("bad") if is_failure else asyncio.CancelledError
    begun = ("nack", [0], {"reason": "ValueError: bad"} if is_failure else {"delay_s": 0})
    assert queue.said == [("nack", [1], {"untried": True}), begun]


@pytest.mark.parametrize(
    "failure", ["drop", "hang", problem(503, "draining"), Answer(body=b'{"messages":[]}')],
    ids=["drop", "hang", "503", "idle"],
)  # fmt: skip
async def test_iteration_outlives_silence_and_restarts(
    queue: FlakyQueue, client: Client, failure: Answer | str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bounds, "FOLLOW_WAIT_S", 0.2)
    queue.script["pull"].extend([failure] * 3)
    async with client.subscription("q") as jobs:
        taking = asyncio.ensure_future(anext(jobs))
        await queue.until(lambda: len(queue.pulled) == 1)
        await queue.add(1)
        assert (await taking).text == "0"


async def test_a_subscription_is_made_with_topics_and_found_without(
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


def test_details_have_all_that_a_node_tells() -> None:
    assert set(SubscriptionDetails.__struct_fields__) == set(responses.Subscription.__annotations__)


async def test_a_fetch_waits_longer_than_one_request_may(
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
    assert queue.said[0] == ("nack", [0], {"untried": True})


async def test_without_explicit_acks_nothing_is_taken_ahead(
    queue: FlakyQueue, client: Client
) -> None:
    assert queue.config is not None
    queue.config["ack"] = "auto"
    await queue.add(3)
    async with client.subscription("q") as jobs:
        assert [(await anext(jobs)).text for _ in range(2)] == ["0", "1"]
        async with await anext(jobs):
            pass
    assert (queue.pulled, queue.said) == ([1, 1, 1], [])


async def test_a_deletion_whose_answer_was_lost_is_one(queue: FlakyQueue, client: Client) -> None:
    queue.script[""].append("drop-after")
    await client.subscriptions().delete("q")
    with pytest.raises(errors.NotFound):
        await client.subscriptions().delete("q")
