"""Offset commits are delayed only while many connections send them."""

import asyncio
from unittest.mock import Mock

import pytest

from sprawl.kafka.groups.commit_batcher import CommitBatcher
from sprawl.limits import OFFSET_COMMIT_BATCH_REQUESTS as BATCH
from sprawl.limits import OFFSET_COMMIT_LINGER_S


@pytest.fixture
async def batcher():
    made = CommitBatcher()
    made._loop = Mock(time=Mock(return_value=0), create_future=asyncio.Future)
    return made


async def waiting_after(batcher, connections):
    tasks = [asyncio.create_task(batcher.wait(one)) for one in connections]
    for _ in range(3):
        await asyncio.sleep(0)
    return [task for task in tasks if not task.done()]


async def test_few_connections_never_wait(batcher):
    for connection in list(range(BATCH - 1)) * 3:
        assert not await waiting_after(batcher, [connection])


async def test_infrequent_commits_never_wait(batcher):
    for connection in range(3 * BATCH):
        batcher._loop.time.return_value += OFFSET_COMMIT_LINGER_S
        assert not await waiting_after(batcher, [connection])


@pytest.mark.parametrize("is_filled", [True, False])
async def test_a_batch_ends_when_it_is_full_or_has_lingered(batcher, is_filled):
    waiting = await waiting_after(batcher, range(3 * BATCH - 2))
    assert len(waiting) == BATCH - 1
    waiting.pop(0).cancel()
    if not is_filled:
        _, on_timeout = batcher._loop.call_later.call_args.args
        on_timeout()
    assert not await waiting_after(batcher, [-1] if is_filled else [])
    assert all(task.done() for task in waiting)
