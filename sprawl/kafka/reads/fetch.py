"""Do the waiting and the tier reads for a Fetch request, which native code parses and encodes."""

import asyncio
import time
from collections.abc import Callable, Sequence
from typing import Final

from sprawl._native import KafkaConnection, KafkaFetch, KafkaFetchResponse
from sprawl.common.native_types import ReadRequest
from sprawl.edge.services import Services
from sprawl.kafka.reads.read_ahead import PageRead, ReadAhead
from sprawl.kafka.reads.replica_selector import ReplicaSelector
from sprawl.log.read.disk_loader import LoadedPlan
from sprawl.log.read.page_reader import PageReader

# Checking a waiting request takes longer with many partitions or a high minimum size. A pause after
# a slow check keeps it from being repeated for every publish.
_CHEAP_CHECK_S: Final = 0.000_1
_PAUSE_FACTOR: Final = 100
_PAUSE_S_MAX: Final = 0.1
# The partitions of one disk read. Many make it sequential, but the client has a cost for each
# partition of a response, so a few are faster while scattered reads are cheap.
_SEQUENTIAL_PARTITIONS_MAX: Final = 1_024
_SCATTERED_PARTITIONS_MAX: Final = 8
# The next partitions of a consumer for which the cloud tier may prefetch.
_CLOUD_PARTITIONS_MAX: Final = 64

_Reads = Sequence[tuple[int, ReadRequest, PageRead]]
"""Reads of single pages, each with its partition's index in the request."""


def try_fetch(
    services: Services,
    pages: ReadAhead,
    connection: KafkaConnection,
    fetch: KafkaFetch,
    send: Callable[[KafkaFetchResponse], None],
) -> bool:
    """Respond at once from memory and at most one prefetched page. Otherwise, return False."""
    if fetch.delay_ms or fetch.rack or not fetch.is_ready() or fetch.is_past_end():
        return False
    reads: _Reads = ()
    if wants := fetch.wants(2):
        index, want = wants[0]
        if len(wants) > 1 or (read := pages.take_loaded(want)) is None:
            return False
        fetch.feed(index, read.future.result())
        reads = [(index, want, read)]
    send(fetch.respond(connection, services.broker.view.now_ns()))
    _prefetch_after(services, pages, connection, fetch, reads)
    return True


async def complete_fetch(
    services: Services,
    pages: ReadAhead,
    replicas: ReplicaSelector,
    connection: KafkaConnection,
    fetch: KafkaFetch,
) -> KafkaFetchResponse:
    """Return the response once it has enough data or its wait has expired."""
    if fetch.delay_ms:
        await asyncio.sleep(fetch.delay_ms / 1000)
        if fetch.omits_records:
            return fetch.respond(connection, services.broker.view.now_ns())
    if (rack := fetch.rack) and (candidates := replicas.candidates(rack)):
        fetch.select_replicas(connection, candidates, time.monotonic_ns())
    if not fetch.is_ready():
        await _wait(services, fetch)
    if fetch.is_past_end():
        peers = services.broker.peers
        if peers is None or await peers.confirm_leadership(time.monotonic()):
            fetch.confirm_leadership()
    tier = services.broker.tiers.disk
    if tier is None or not (loaded := await _read_together(tier.reader, pages, connection, fetch)):
        return await _respond_from_separate_reads(services, pages, connection, fetch)
    response = fetch.respond(connection, services.broker.view.now_ns())
    count_max = _SCATTERED_PARTITIONS_MAX if loaded.is_cheap else _SEQUENTIAL_PARTITIONS_MAX

    def read_next(bytes_max: int) -> asyncio.Future[LoadedPlan | None] | None:
        following = fetch.read_plan(count_max, bytes_max)
        return None if following is None else tier.reader.read_plan(following)

    pages.prefetch_set(connection, read_next)
    return response


async def _read_together(
    reader: PageReader, pages: ReadAhead, connection: KafkaConnection, fetch: KafkaFetch
) -> LoadedPlan | None:
    """Supply the pages of many partitions with one disk read. Return None if there is none."""

    def feed(loaded: LoadedPlan | None) -> LoadedPlan | None:
        return loaded if loaded is not None and fetch.feed_all(loaded.page_set) else None

    if (prefetched := pages.take_set(connection)) and (loaded := feed(await prefetched)):
        return loaded
    plan = None if pages.is_backing_off(connection) else fetch.read_plan(_SEQUENTIAL_PARTITIONS_MAX)
    if plan is None:
        return None
    # An empty plan, as at a gap, has read nothing and needs no backoff.
    if (loaded := await reader.read_plan(plan)) is None and plan.ranges(0):
        pages.start_backoff(connection)
    return feed(loaded)


async def _respond_from_separate_reads(
    services: Services, pages: ReadAhead, connection: KafkaConnection, fetch: KafkaFetch
) -> KafkaFetchResponse:
    """Respond from memory and from a few pages, which may come from the disk, peers or the cloud."""
    reads = [(index, want, pages.page(want)) for index, want in fetch.wants()]
    for index, _, read in reads:
        fetch.feed(index, await read.future)
    response = fetch.respond(connection, services.broker.view.now_ns())
    _prefetch_after(services, pages, connection, fetch, reads)
    return response


def _prefetch_after(
    services: Services,
    pages: ReadAhead,
    connection: KafkaConnection,
    fetch: KafkaFetch,
    reads: _Reads,
) -> None:
    """Start reading the pages that follow a response, which has used the finished ``reads``."""
    # By topic id and partition.
    from_disk: dict[tuple[int, int], PageRead] = {}
    has_cloud_page = False
    for _, want, read in reads:
        if (page := read.future.result()) is not None and page.is_cold:
            has_cloud_page = True
        elif page is not None:
            from_disk[want.partition_id] = read
    for _, following in fetch.wants() if from_disk else ():
        pages.prefetch(following, from_disk.get(following.partition_id))
    if has_cloud_page and (cloud := services.broker.tiers.cloud) is not None:
        upcoming = [want for _, want in fetch.wants(_CLOUD_PARTITIONS_MAX)]
        cloud.reads.expect_reads(id(connection), upcoming)


async def _wait(services: Services, fetch: KafkaFetch) -> None:
    loop = asyncio.get_running_loop()
    # True for new data, and False for the timeout. An Event with asyncio.timeout costs far more.
    woken: asyncio.Future[bool] = loop.create_future()
    is_expired = False

    def wake(is_timeout: bool = False) -> None:
        nonlocal is_expired
        is_expired |= is_timeout
        if not woken.done():
            woken.set_result(not is_timeout)

    timer = loop.call_later(fetch.wait_ms / 1000, wake, True)
    deadline_s = time.monotonic() + fetch.wait_ms / 1000
    services.listener.watch(fetch, wake)
    try:
        while await woken and not is_expired:
            started_s = time.monotonic()
            if fetch.is_ready():
                break
            woken = loop.create_future()
            if (check_s := time.monotonic() - started_s) > _CHEAP_CHECK_S:
                await asyncio.sleep(
                    min(check_s * _PAUSE_FACTOR, _PAUSE_S_MAX, deadline_s - started_s)
                )
    finally:
        timer.cancel()
        services.listener.unwatch(fetch)
