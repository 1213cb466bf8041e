"""Request and response bodies of the endpoints for mirror topics."""

from typing import Annotated, Final, TypedDict

from msgspec import Meta, Struct

from sprawl.broker.mirrors.group_offsets import MirrorOffset, MirrorOffsetResult
from sprawl.broker.mirrors.status import MirrorPartitionReport, MirrorSource, MirrorStatus
from sprawl.limits import PARTITIONS_MAX, TOPIC_BYTES_MAX

_ITEMS_MAX: Final = 32_768


class MirrorTopicReport(Struct, forbid_unknown_fields=True):
    """A copier's progress in some partitions of a topic."""

    topic: Annotated[str, Meta(max_length=TOPIC_BYTES_MAX)]
    partitions: Annotated[list[MirrorPartitionReport], Meta(max_length=PARTITIONS_MAX)] = []


class MirrorReport(Struct, forbid_unknown_fields=True):
    """A copier's progress. Omitted partitions keep their previous report."""

    topics: Annotated[list[MirrorTopicReport], Meta(max_length=_ITEMS_MAX)] = []


class MirrorReportResult(TypedDict):
    """The reported topics that are promoted or are not mirrors."""

    ignored: list[str]


class MirrorPage(TypedDict):
    """Mirror topics that are not promoted, in name order."""

    mirrors: list[MirrorStatus]
    next_page_token: str | None


class PromotedTopic(TypedDict):
    """A topic that was promoted, and the source that it was copied from."""

    topic: str
    source: MirrorSource


class PromotedPage(TypedDict):
    """Promoted topics in name order, including deleted and purged ones."""

    topics: list[PromotedTopic]
    next_page_token: str | None


class ForgetPromotion(Struct, forbid_unknown_fields=True):
    """The name of a topic that was promoted, deleted and purged."""

    topic: Annotated[str, Meta(max_length=TOPIC_BYTES_MAX)]


class ForgottenPromotions(TypedDict):
    """The number of source topics that a copier may copy again."""

    forgotten: int


class MirrorOffsets(Struct, forbid_unknown_fields=True):
    """A consumer group's committed offsets in the source."""

    offsets: Annotated[list[MirrorOffset], Meta(max_length=_ITEMS_MAX)] = []


class MirrorOffsetResults(TypedDict):
    """One result for each offset of the request."""

    offsets: list[MirrorOffsetResult]
