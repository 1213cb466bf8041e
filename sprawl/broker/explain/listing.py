"""List a subscription's unsettled messages, in the order of topic id, partition and offset.

The owner sends the same request to every partition leader and merges the results. Each leader stops
after ``MESSAGE_LIST_SCAN_S``, so a page can be short or empty although more messages follow.

The page token is the lowest position at which a leader stopped, so it stays valid across leader
changes.
"""

import asyncio
from collections.abc import Sequence
from itertools import zip_longest

from sprawl._native import Page
from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.explain.message_state import with_key_limits
from sprawl.common.native_types import ListedRecord
from sprawl.delivery.rpc.messages import ListMessages, MessagePage
from sprawl.delivery.subscriptions.consumer import not_leader_error
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.delivery.subscriptions.remote_shards import remote_shards_of
from sprawl.limits import MESSAGE_LIST_SCAN_S


async def list_messages(
    disk: DiskWaits, live: LiveSubscription, request: ListMessages
) -> MessagePage:
    """Return a page of the owned subscription ``live``. Raises Unavailable."""
    if (shards := remote_shards_of(live)) is None:
        return await list_local_messages(disk, live, request)
    return _merge_pages(await shards.list_messages(request), request.limit)


async def list_local_messages(
    disk: DiskWaits, live: LiveSubscription, request: ListMessages
) -> MessagePage:
    """Return a page of the partitions that ``live`` serves on this node. Raises Unavailable."""
    loop, native, scope = asyncio.get_running_loop(), live.native, live.scope
    # This also replays restored progress, which finds the blocked messages.
    await live.count_removed_messages(0, native.partitions_count, loop.time() + MESSAGE_LIST_SCAN_S)
    deadline_s = loop.time() + MESSAGE_LIST_SCAN_S
    records: list[ListedRecord] = []
    previews: list[tuple[bytes, int]] = []
    ids: list[tuple[str | None, str | None]] = []
    tasks: list[str | None] = []
    page: Page | None = None
    start, is_complete = request.start, True
    wanted = request.state, request.key, request.task
    while True:
        if live.is_closed or live.native is not native or scope & ~live.scope:
            raise not_leader_error()
        live.expire_leases()
        left = request.limit - len(records)
        step = native.list_messages(wanted, start, left, page, live.now_ns())
        records += (
            one._replace(state=with_key_limits(live, one.state, one.key)) for one in step.records
        )
        previews += step.previews
        ids += step.ids
        tasks += step.tasks
        is_complete &= step.is_complete
        is_overdue = loop.time() >= deadline_s and (step.want is None or page is not None)
        if step.next_position is None or len(records) == request.limit or is_overdue:
            progress = [
                live.job_progress(one.state.position) if one.state.until_ns else None
                for one in records
            ]
            return MessagePage(
                records, step.next_position, is_complete, previews, progress, ids, tasks
            )
        start = step.next_position
        if step.want is None:
            await asyncio.sleep(0)
        else:
            page = await disk.page(step.want)


def _merge_pages(pages: Sequence[MessagePage], limit: int) -> MessagePage:
    """Merge the leaders' pages up to the first position at which one of them stopped."""
    # A partition that has just moved can be in two pages.
    records = {
        row[0].state.position: row
        for page in pages
        for row in zip_longest(page.records, page.previews, page.progress, page.ids, page.tasks)
    }
    positions = sorted(records)
    ends = [page.next_position for page in pages if page.next_position is not None]
    end = min(ends + positions[limit:], default=None)
    listed = [records[position] for position in positions if end is None or position < end]
    is_complete = all(page.is_complete for page in pages)
    found, *columns = zip(*listed, strict=True) if listed else [()]
    return MessagePage([*found], end, is_complete, *columns)
