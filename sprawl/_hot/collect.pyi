"""The per-message fast path of the client's producer. Type checkers see its Python version instead."""

from collections.abc import Callable, Generator, Mapping
from datetime import datetime

from typing_extensions import disjoint_base

from sprawl.errors import SprawlError

type _Extra = list[tuple[bytes, bytes]]
type _Record = tuple[bytes | None, bytes | None, _Extra | None, int]

@disjoint_base
class Collected:
    """A batch's records, their size in bytes, and the number of its parts that are pending."""

    bytes_count: int
    open_count: int
    records: list[_Record]
    def __init__(self, topic: str, timestamp_ms: int) -> None: ...
    @property
    def topic(self) -> str: ...
    @property
    def timestamp_ms(self) -> int: ...

@disjoint_base
class Delivery:
    """The future of one published message: await it for the receipt."""

    def __init__(self, batch: Collected, index: int) -> None: ...
    def __await__(self) -> Generator[object, None, object]: ...
    def done(self) -> bool: ...
    def exception(self) -> SprawlError | None: ...
    def result(self) -> object: ...
    def add_done_callback(self, callback: Callable[[Delivery], object]) -> None: ...

@disjoint_base
class Collector[B: Collected]:
    """Buffers messages into batches, which the subclass creates and sends."""

    open: dict[str, B]
    room: int
    def __init__(
        self,
        *,
        room: int,
        batch_bytes_max: int,
        batch_records_max: int,
        record_overhead_bytes: int,
    ) -> None: ...
    @property
    def batch_bytes_max(self) -> int: ...
    @property
    def batch_records_max(self) -> int: ...
    @property
    def record_overhead_bytes(self) -> int: ...
    def publish_nowait(
        self,
        topic: str,
        data: bytes | str | None = None,
        *,
        json: object = ...,
        key: object = None,
        headers: Mapping[str, object] | None = None,
        content_type: str | None = None,
        ttl_s: int | None = None,
        delay_s: float | None = None,
        at: datetime | str | None = None,
        idempotency_key: object = None,
        tombstone: bool = False,
    ) -> Delivery:
        """Buffer one message without waiting. See ``Producer.publish`` for the arguments."""
