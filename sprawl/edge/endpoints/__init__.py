"""The table of HTTP endpoints, which drives routing, ``/openapi.json`` and the contract tests.

Each method and path pair is unique. Native endpoints have no handler; they are listed for the
documentation and for 405 responses.
"""

from collections.abc import Iterator
from typing import Final

from sprawl.edge import not_implemented
from sprawl.edge.endpoint import Endpoint
from sprawl.edge.endpoints import legacy_api, operations, predictor, subscriptions, topics


def _not_implemented() -> Iterator[Endpoint]:
    for method, path, name in (
        ("POST", "/v1/subscriptions/{name}:redrive", "post_v1_subscriptions_name_redrive"),
        ("GET", "/v1/messages/{id}:explain", "get_v1_messages_id_explain"),
    ):
        yield Endpoint(
            method=method,
            path=path,
            name=name,
            summary="Not available in this version.",
            implementation="none",
            handler=not_implemented.not_available,
            errors=("not_available",),
        )


ENDPOINTS: Final[tuple[Endpoint, ...]] = (
    *topics.endpoints(),
    *operations.endpoints(),
    *subscriptions.endpoints(),
    *legacy_api.endpoints(),
    *predictor.endpoints(),
    *_not_implemented(),
)
"""All endpoints. If two templates match a path, the earlier one wins."""
