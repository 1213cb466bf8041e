"""Run the requests of a command-line tool concurrently, in bounded memory."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Final

from sprawl.cloud.store.bucket_reader import Bucket
from sprawl.cloud.store.objects import ObjectInfo
from sprawl.limits import MIB, STORE_CONNECTIONS_MAX

_PENDING_BYTES_MAX: Final = 256 * MIB
# Queued calls keep the threads busy while the caller waits for a slow one.
_PENDING_PER_THREAD: Final = 4


def run_concurrently[Item, Result](
    function: Callable[[Item], Result],
    items: Iterable[Item],
    size_of: Callable[[Item], int] = lambda _: 0,
    threads_count: int = STORE_CONNECTIONS_MAX,
) -> Iterator[tuple[Item, Future[Result]]]:
    """Call ``function`` on threads, and yield each item with the future of its result, in order.

    ``size_of`` estimates the memory of one call and its result. Wait for each future before taking
    the next. Closing the iterator cancels the queued calls and waits for the running ones.
    """
    pending: deque[tuple[Item, Future[Result]]] = deque()
    pending_bytes = 0
    pool = ThreadPoolExecutor(threads_count)
    try:
        for item in items:
            pending_bytes += size_of(item)
            while pending and (
                pending_bytes > _PENDING_BYTES_MAX
                or len(pending) >= _PENDING_PER_THREAD * threads_count
            ):
                pending_bytes -= size_of(pending[0][0])
                yield pending.popleft()
            pending.append((item, pool.submit(function, item)))
        while pending:
            yield pending.popleft()
    finally:
        pool.shutdown(cancel_futures=True)


def read_concurrently(
    bucket: Bucket, objects: Iterable[ObjectInfo]
) -> Iterator[tuple[ObjectInfo, Future[bytes]]]:
    """Download whole objects with ``run_concurrently``."""
    return run_concurrently(
        lambda info: bucket.read(info.key), objects, lambda info: info.size_bytes
    )
