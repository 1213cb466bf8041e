"""Handlers for ``/v1/subscriptions/{name}/keys``."""

from base64 import b64decode, b64encode

from msgspec import UNSET
from msgspec.structs import asdict
from starlette.responses import Response

from sprawl.broker.operation_table.key_overrides import ListKeyOverrides, SetKeyOverride
from sprawl.delivery.subscriptions.key_overrides import KeyOverride
from sprawl.edge.request.call import Call
from sprawl.edge.request.formats import json_response
from sprawl.edge.request.json_body import decode
from sprawl.edge.request.query import integer
from sprawl.edge.schemas.key_overrides import KeyOverridePatch
from sprawl.errors import InvalidRequest
from sprawl.limits import OVERRIDDEN_KEY_BYTES_MAX, SUBSCRIPTIONS_PAGE_MAX


async def patch(call: Call) -> Response:
    """Change the given settings of one key, and keep its others."""
    request = decode(call.body, KeyOverridePatch)
    key = _key_of(request)
    changes = {
        name: value
        for name, value in asdict(request).items()
        if value is not UNSET and name not in {"key", "key_base64"}
    }
    if not changes:
        raise InvalidRequest(
            "set at least one of max_in_flight, max_rate and paused",
            code="missing_member",
            location="/paused",
        )
    return json_response(_document(await call.run(SetKeyOverride(call.path["name"], key, changes))))


async def page(call: Call) -> Response:
    """Return one page of a subscription's overrides, ordered by key."""
    limit = integer(call.query, "limit", SUBSCRIPTIONS_PAGE_MAX, 1, SUBSCRIPTIONS_PAGE_MAX)
    token = call.query.get("page_token")
    try:
        after = bytes.fromhex(token) if token else None
    except ValueError:
        raise InvalidRequest(
            "page_token must be the next_page_token of the previous page", code="invalid_parameter"
        ) from None
    found = await call.run(ListKeyOverrides(call.path["name"], after, limit))
    return json_response(
        {
            "keys": list(map(_document, found.overrides)),
            "next_page_token": found.overrides[-1].key.hex() if found.has_more else None,
        }
    )


def _key_of(request: KeyOverridePatch) -> bytes:
    if request.key is not UNSET and request.key_base64 is UNSET:
        key = request.key.encode()
    elif request.key is UNSET and request.key_base64 is not UNSET:
        try:
            key = b64decode(request.key_base64, validate=True)
        except ValueError:
            raise InvalidRequest(
                "key_base64 is not base64", code="invalid_member", location="/key_base64"
            ) from None
    else:
        raise InvalidRequest(
            "set exactly one of key and key_base64", code="missing_member", location="/key"
        )
    if not 0 < len(key) <= OVERRIDDEN_KEY_BYTES_MAX:
        raise InvalidRequest(
            f"a key with an override must have 1 to {OVERRIDDEN_KEY_BYTES_MAX} bytes, got {len(key)}",
            code="invalid_member",
            location="/key",
        )
    return key


def _document(override: KeyOverride) -> dict[str, object]:
    fields = asdict(override)
    key = fields.pop("key")
    try:
        return {"key": key.decode(), **fields}
    except UnicodeDecodeError:
        return {"key_base64": b64encode(key).decode(), **fields}
