"""Request and response bodies of the endpoints for mirror topics."""

from typing import Annotated, Final, TypedDict

from msgspec import Meta, Struct

from sprawl.broker.mirrors.group_offsets import MirrorOffset, MirrorOffsetResult
from sprawl.broker.mirrors.status import MirrorPartitionReport, MirrorSource, MirrorStatus
from sprawl.limits import PARTITIONS_MAX, TOPIC_BYTES_MAX, TOPICS_PAGE_MAX

_ITEMS_MAX: Final = 32_768
_Digests = Annotated[
    list[Annotated[str, Meta(pattern="^[0-9a-f]{32}$", max_length=32)]],
    Meta(max_length=TOPICS_PAGE_MAX),
]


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


class CopiedAclDigest(TypedDict):
    """An ACL binding that a copier has seen in a source cluster."""

    cluster_id: str
    digest: str


class CopiedAclPage(TypedDict):
    """The bindings that a copier deletes once their source no longer has them."""

    acls: list[CopiedAclDigest]
    next_page_token: str | None


class CopiedAclChanges(Struct, forbid_unknown_fields=True):
    """The digests of the bindings that a source cluster has gained and lost."""

    cluster_id: Annotated[str, Meta(max_length=255)]
    add: _Digests = []
    remove: _Digests = []


class MirrorOffsets(Struct, forbid_unknown_fields=True):
    """A consumer group's committed offsets in the source."""

    offsets: Annotated[list[MirrorOffset], Meta(max_length=_ITEMS_MAX)] = []


class MirrorOffsetResults(TypedDict):
    """One result for each offset of the request."""

    offsets: list[MirrorOffsetResult]
