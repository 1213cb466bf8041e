"""The node's requests to the worker process during a merge."""

from msgspec import Struct


class PlanRequest(Struct):
    """The body of ``merge.plan``: the arguments of ``SegmentMerge``."""

    manifests: list[bytes]
    topics: list[tuple[int, str | None, list[tuple[int, int]]]]
    classes: dict[int, int]
    build: str
    first_part: int
    covers: list[tuple[int, int, int, int]]
    segment_bytes: int


class WriteRequest(Struct):
    """The fields of ``merge.write``."""

    prefix: str
    build: str
    output: int
