"""One node's measurements. Peers exchange them as maps, so a later version may add fields."""

from typing import Annotated

from msgspec import Meta, Struct

Amount = Annotated[float, Meta(ge=0, le=1e30)]


class Usage(Struct, frozen=True, kw_only=True):
    """The use of one resource in percent of its capacity, with a ``low`` to ``high`` range.

    Attributes:
        threshold: The use at which to scale up.
        sustained: The lowest minute of the last five, or None until enough of them was measured.
        forecast: One value for each minute of the next hour. Empty unless it is trusted.
        may_scale_down: The resource does not prevent the removal of a node.
        is_too_light: The use is too small to extrapolate to a higher load.
    """

    percent: Amount
    low: Amount
    high: Amount
    threshold: Annotated[float, Meta(ge=1e-6, le=1e30)]
    sustained: Amount | None = None
    forecast: tuple[Amount, ...] = ()
    may_scale_down: bool = False
    is_too_light: bool = False


class TopicLoad(Struct, frozen=True, kw_only=True):
    """A topic on one node, including followed partitions. An empty name stands for all others.

    Attributes:
        published_per_s: Messages for the partitions that the node leads.
        work: The weighted messages per second of all local partitions.
        partition_work: Those of the busiest partition that the node leads.
        inflow_bytes_per_s: The growth before ``age_s_max`` and ``bytes_max`` remove anything.
        oldest_s: The age of the oldest stored message.
        overhead: The disk bytes per stored byte, which includes entry headers and the index.
    """

    name: str
    partitions: Annotated[int, Meta(ge=1)] = 1
    active_partitions: Annotated[int, Meta(ge=1)] = 1
    published_per_s: Amount = 0.0
    work: Amount = 0.0
    partition_work: Amount = 0.0
    stored_bytes: Amount = 0.0
    inflow_bytes_per_s: Amount = 0.0
    oldest_s: Amount = 0.0
    age_s_max: Amount | None = None
    bytes_max: Amount | None = None
    discards_old: bool = False
    is_compacted: bool = False
    overhead: Annotated[float, Meta(ge=1, le=1e6)] = 1.0


class DiskUsage(Struct, frozen=True, kw_only=True):
    """A disk tier that rejects publishes at ``limit_bytes``.

    ``slowest`` and ``fastest`` are the extremes of the recent write rate, relative to its mean.
    With ``is_offloaded``, a working cloud tier frees space as needed.
    """

    used_bytes: Amount
    limit_bytes: Annotated[float, Meta(ge=1, le=1e30)]
    slowest: Amount = 1.0
    fastest: Amount = 1.0
    is_offloaded: bool = False


class NodeReport(Struct, frozen=True, kw_only=True):
    """``history`` is the recent CPU saturation, oldest first, with None for gaps."""

    node_id: str
    observed_s: Amount
    message_rate: Amount
    usage: dict[str, Usage]
    disk: DiskUsage | None = None
    topics: tuple[TopicLoad, ...] = ()
    history: tuple[Amount | None, ...] = ()
