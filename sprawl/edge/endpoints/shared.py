"""Parameters and constructors used by several groups of endpoints."""

from typing import Annotated, Any, Final

from msgspec import Meta

from sprawl.edge.endpoints.endpoint import Endpoint, Parameter
from sprawl.limits import (
    PARTITIONS_MAX,
    TOPICS_PAGE_MAX,
)


def integer(minimum: int, maximum: int) -> Any:
    """Return the type of an integer parameter with inclusive bounds."""
    return Annotated[int, Meta(ge=minimum, le=maximum)]


PAGE: Final = (
    Parameter("limit", integer(1, TOPICS_PAGE_MAX), "Maximum number of items to return."),
    Parameter("page_token", str, "The `next_page_token` of the previous page."),
)

TICKET: Final = Parameter("ticket", str, "A credential for clients that cannot send headers.")

PARTITION: Final = Parameter(
    "partition", integer(0, PARTITIONS_MAX - 1), "Select a single partition."
)

PUBLISH_ERRORS: Final = (
    "bad_json",
    "invalid_member",
    "invalid_topic",
    "invalid_batch",
    "bad_checksum",
    "idempotency_conflict",
    "expectation_failed",
    "too_large",
    "unsupported_media_type",
    "durability_unavailable",
    "busy",
    "storage_full",
)


def legacy_endpoint(
    method: str, path: str, name: str, summary: str, response: Any, **more: Any
) -> Endpoint:
    """Build an endpoint that uses the legacy error format and responds with 200."""
    fixed = {"error_format": "legacy", "responses": {200: response}, **more}
    return Endpoint(method=method, path=path, name=name, summary=summary, **fixed)
