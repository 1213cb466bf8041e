"""The node's requests to the worker process during a merge."""

from msgspec import Struct

from sprawl.cloud.commit.slot_requests import PartitionEnds


class PlanRequest(Struct):
    """The body of ``merge.plan``: the inputs' prefix, and the arguments of ``SegmentMerge``."""

    prefix: str
    manifests: list[bytes]
    topics: list[tuple[int, str | None, list[tuple[int, int]]]]
    classes: dict[int, int]
    build: str
    first_part: int
    covers: list[tuple[int, int, int, int]]
    segment_bytes: int
    ends_by_slot: dict[int, PartitionEnds] = {}
    """See ``trim_manifest``."""


class WriteRequest(Struct):
    """The fields of ``merge.write``. ``prefix`` is that of the output."""

    prefix: str
    build: str
    output: int
