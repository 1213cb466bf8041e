"""Partial updates of a subscription's settings.

A given field replaces the stored one, and null restores its default. The fields of ``push`` are
updated in the same way.
"""

from typing import Any

import orjson
from msgspec import Struct, structs

from sprawl.delivery.state.config import SubscriptionConfig
from sprawl.edge.request.json_body import decode_fields, parse, unknown_field
from sprawl.edge.schemas import requests
from sprawl.errors import InvalidRequest


def decode_patch(body: bytes) -> dict[str, Any]:
    """Parse a request body. Raises InvalidRequest unless it is a JSON object."""
    changes = parse(body) if body else {}
    if not isinstance(changes, dict):
        raise InvalidRequest("the body must be an object", code="invalid_member")
    return changes


def apply_patch(config: SubscriptionConfig, changes: dict[str, Any]) -> dict[str, object]:
    """Return the validated fields of the equivalent PUT. Raises InvalidRequest."""
    current: dict[str, Any] = config.document()
    if config.start == "latest" or config.is_default_start:
        del current["from"]  # Added topics get their default start position.
    fields = _without_nulls(current | changes, requests.SubscriptionConfig)
    if isinstance(push := changes.get("push"), dict):
        fields["push"] = _without_nulls(current.get("push", {}) | push, requests.Push, "/push")
    return decode_fields(orjson.dumps(fields), requests.SubscriptionConfig)


def _without_nulls(
    fields: dict[str, Any], model: type[Struct], pointer: str = ""
) -> dict[str, Any]:
    """Remove the fields that are null. Raises InvalidRequest if one is unknown."""
    known = [field.encode_name for field in structs.fields(model)]
    for name in fields:
        if name not in known:
            raise unknown_field(name, known, pointer)
    return {name: value for name, value in fields.items() if value is not None}
