"""The ``/v1`` endpoints for the overrides of a subscription's keys."""

from collections.abc import Iterator

from sprawl.edge.endpoints.endpoint import PAGE, Endpoint
from sprawl.edge.endpoints.operations import operation_endpoint
from sprawl.edge.schemas.key_overrides import KeyOverride, KeyOverridePage, KeyOverridePatch
from sprawl.edge.v1 import key_overrides as v1_key_overrides


def endpoints() -> Iterator[Endpoint]:
    """Yield this module's rows of the endpoint table."""
    yield operation_endpoint(
        "list_key_overrides",
        summary="List the keys that are paused or have their own limits.",
        handler=v1_key_overrides.page,
        parameters=PAGE,
        responses={200: KeyOverridePage},
        errors=("invalid_parameter", "subscription_not_found"),
    )
    yield operation_endpoint(
        "set_key_override",
        summary="Pause or resume one key, or change its limits.",
        handler=v1_key_overrides.patch,
        request=KeyOverridePatch,
        responses={200: KeyOverride},
        errors=(
            "bad_json",
            "invalid_member",
            "missing_member",
            "subscription_not_found",
            "subscription_conflict",
        ),
    )
