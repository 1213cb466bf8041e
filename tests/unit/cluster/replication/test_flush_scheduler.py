"""When a node flushes its replication traffic, and whether that needs the replicator."""

import asyncio
from unittest.mock import Mock, call

import pytest

from sprawl._hot.replication import FlushScheduler
from sprawl.limits import REPLICA_FLUSH_DELAY_S

NOTHING_LEFT = (False, False, False, [])
COMMITS_DEFERRED = (False, True, False, [])


class Node:
    """A scheduler whose replicator has no unfinished work."""

    def __init__(self):
        self.dispatcher = Mock(
            **{
                "can_defer_flush.return_value": False,
                "needs_full_flush.return_value": False,
                "take_progress.return_value": [7],
                "flush.return_value": NOTHING_LEFT,
            }
        )
        self.replicator = Mock(
            dispatcher=self.dispatcher,
            has_unfinished_work=False,
            streams=Mock(has_deferred_commits=False),
            barrier=Mock(is_waiting=False),
            flush=Mock(return_value=False),
        )
        self.log = Mock()
        self.flushes = FlushScheduler(
            self.replicator,
            self.log,
            asyncio.get_running_loop(),
            after_full_flush=Mock(),
            end_idle=Mock(),
        )

    def plain_flushes(self):
        """Return ``send_commits`` of each flush that bypassed the replicator."""
        return [one.args[0] for one in self.dispatcher.flush.call_args_list]


@pytest.fixture
async def node():
    node = Node()
    node.flushes.changed()
    await asyncio.sleep(0)
    node.replicator.flush.reset_mock()
    return node


async def test_the_steady_state_bypasses_the_replicator(node):
    node.flushes.on_log_progress()
    node.flushes.on_dispatched(has_appended=True, has_events=False)
    assert node.plain_flushes() == [False, False]
    assert node.log.mock_calls == [call.schedule_tick(), call.on_replicated([7])]
    await asyncio.sleep(0)
    node.replicator.flush.assert_not_called()


async def test_entries_do_not_overtake_pending_metadata(node):
    node.dispatcher.needs_full_flush.return_value = True
    node.flushes.on_log_progress()
    await asyncio.sleep(0)
    assert (node.plain_flushes(), node.replicator.flush.call_count) == ([], 1)


async def test_flushes_are_full_until_the_replicator_has_finished_its_work(node):
    node.replicator.has_unfinished_work = True
    node.flushes.changed()
    for has_work in (True, True, False, False):
        node.replicator.has_unfinished_work = has_work
        node.flushes.on_log_progress()
        await asyncio.sleep(0)
    assert (node.plain_flushes(), node.replicator.flush.call_count) == ([False], 3)


async def test_disk_reads_are_passed_to_the_replicator(node):
    reads = [(0, (5, 1, 9))]
    node.dispatcher.flush.return_value = (False, False, False, reads)
    node.flushes.on_log_progress()
    await asyncio.sleep(0)
    node.replicator.streams.queue_reads.assert_called_once_with(reads)
    assert node.replicator.flush.call_count == 1


async def test_deferred_entries_are_flushed_if_the_fsync_never_finishes(node):
    node.dispatcher.can_defer_flush.return_value = True
    for count in (1, 2):
        for _ in range(3):
            node.flushes.on_log_progress()
        assert node.plain_flushes() == [True] * (count - 1)
        await asyncio.sleep(2 * REPLICA_FLUSH_DELAY_S)
        assert node.plain_flushes() == [True] * count


async def test_the_timer_is_cancelled_once_entries_have_carried_the_commit_positions(node):
    node.dispatcher.flush.side_effect = [COMMITS_DEFERRED, NOTHING_LEFT]
    for _ in range(2):
        node.flushes.on_log_progress()
    await asyncio.sleep(2 * REPLICA_FLUSH_DELAY_S)
    assert node.plain_flushes() == [False, False]
