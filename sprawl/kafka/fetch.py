"""Do the waiting and the tier reads for a Fetch request, which native code parses and encodes."""

import asyncio
import time
from contextlib import suppress

from sprawl._native import KafkaFetch
from sprawl.edge.services import Services
from sprawl.kafka.read_ahead import ReadAhead
from sprawl.log.reads import Want


async def complete_fetch(services: Services, pages: ReadAhead, fetch: KafkaFetch) -> memoryview:
    """Return the response once it has enough data or its wait has expired."""
    on_disk: set[int] = set()

    async def load(index: int, want: Want) -> bool:
        """Load a page, and return whether it came from disk."""
        page = await pages.page(want)
        fetch.feed(index, page)
        if page is not None and not page.is_cold:
            on_disk.add(index)
        return index in on_disk

    if not fetch.is_ready():
        await _wait(services, fetch)
    if fetch.is_past_end():
        peers = services.context.peers
        if peers is None or await peers.confirm_leadership(time.monotonic()):
            fetch.confirm_leadership()
    # Disk reads run one at a time, because concurrent ones mostly contend for the GIL. Bucket reads
    # mostly wait, so they overlap.
    wants = iter(fetch.wants())
    for want in wants:
        if not await load(*want):
            await asyncio.gather(*(load(*other) for other in wants))
    response = fetch.respond(services.context.view.now_ns())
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
                while await changed.wait() and not fetch.is_ready():
                    changed.clear()
    finally:
        services.listener.unwatch(fetch)
