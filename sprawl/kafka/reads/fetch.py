"""Do the waiting and the tier reads for a Fetch request, which native code parses and encodes."""

import asyncio
import time
from contextlib import suppress
from typing import Final

from sprawl._native import KafkaConnection, KafkaFetch
from sprawl.edge.services import Services
from sprawl.kafka.reads.read_ahead import ReadAhead
from sprawl.log.read.pages import ReadRequest

# Checking a waiting request takes longer with many partitions or a high minimum size. A pause after
# a slow check keeps it from being repeated for every publish.
_CHEAP_CHECK_S: Final = 0.000_1
_PAUSE_FACTOR: Final = 100
_PAUSE_S_MAX: Final = 0.1


async def complete_fetch(
    services: Services, pages: ReadAhead, connection: KafkaConnection, fetch: KafkaFetch
) -> memoryview:
    """Return the response once it has enough data or its wait has expired."""
    on_disk: set[int] = set()

    async def load(index: int, want: ReadRequest) -> bool:
        """Load a page, and return whether it came from disk."""
        page = await pages.page(want)
        fetch.feed(index, page)
        if page is not None and not page.is_cold:
            on_disk.add(index)
        return index in on_disk

    if not fetch.is_ready():
        await _wait(services, fetch)
    if fetch.is_past_end():
        peers = services.broker.peers
        if peers is None or await peers.confirm_leadership(time.monotonic()):
            fetch.confirm_leadership()
    # Disk reads run one at a time, because concurrent ones mostly contend for the GIL. Bucket reads
    # mostly wait, so they overlap.
    wants = iter(fetch.wants())
    for want in wants:
        if not await load(*want):
            await asyncio.gather(*(load(*other) for other in wants))
    response = fetch.respond(connection, services.broker.view.now_ns())
    for index, following in fetch.wants() if on_disk else ():
        if index in on_disk:
            pages.prefetch(following)
    return memoryview(response)


async def _wait(services: Services, fetch: KafkaFetch) -> None:
    changed = asyncio.Event()
    services.listener.watch(fetch, changed.set)
    try:
        with suppress(TimeoutError):
            async with asyncio.timeout(fetch.wait_ms / 1000):
                while await changed.wait():
                    started_s = time.monotonic()
                    if fetch.is_ready():
                        break
                    changed.clear()
                    if (check_s := time.monotonic() - started_s) > _CHEAP_CHECK_S:
                        await asyncio.sleep(min(check_s * _PAUSE_FACTOR, _PAUSE_S_MAX))
    finally:
        services.listener.unwatch(fetch)
