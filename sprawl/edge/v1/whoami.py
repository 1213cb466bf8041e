"""Handler for ``GET /v1/whoami``."""

from dataclasses import asdict
from typing import Final

from starlette.responses import Response

from sprawl.clock import SECOND_NS
from sprawl.edge.request.call import Call
from sprawl.edge.request.formats import json_response, rfc3339
from sprawl.security.principal import Principal

_UNRESTRICTED: Final = Principal(name="", admin=True)


def get(call: Call) -> Response:
    """Return the caller's name, rights and quotas."""
    principal = call.principal or _UNRESTRICTED
    expires_s = principal.expires_at_s
    return json_response(
        {
            "authentication": call.principal is not None,
            "name": principal.name or None,
            "admin": principal.admin,
            "monitor": principal.monitor,
            "publish": principal.publish,
            "read": principal.read,
            "describe": principal.describe,
            "subscriptions": principal.subscriptions,
            "quotas": asdict(principal.quotas),
            "expires": None if expires_s is None else rfc3339(int(expires_s) * SECOND_NS),
            "kafka_address": call.view.kafka_address or None,
        }
    )
