"""Switch a cluster to per-slot subscription storage when its first subscription is created."""

from typing import Final

from starlette.responses import Response

from sprawl.client.http import Request
from sprawl.edge.request.call import Call
from sprawl.errors import ConnectionFailed, Unavailable

_RELAYED_HEADERS: Final = ("content-type", "retry-after")
# The leader may reject the first attempt because it has not seen the switch yet.
_TRIES_COUNT: Final = 2
_UNAVAILABLE: Final = 503


class RelayedResponse(Response):
    """The response of the node that handled and audited a rerouted request."""


async def reroute_on_first_use(call: Call) -> Response | None:
    """Move subscription handling from the coordinator to slot leaders, and resend the request.

    This happens only while no subscription or consumer group exists. Returns the slot leader's
    response, or None if this node should handle the request itself.
    """
    upgrade, connect = call.broker.upgrade, call.context.connect
    if upgrade is None or not await upgrade.begin_if_unused():
        return None
    # The request was routed here because this node is the coordinator.
    target = f"{call.url_path}?{call.raw_query.decode('latin-1')}"
    fields = [("Content-Type", "application/json")]
    if call.guard is None and (credential := call.headers.get("authorization")):
        # The leader may have authentication on while this node does not yet.
        fields.append(("Authorization", credential))
    request = Request(call.method, target, tuple(fields), call.body)
    for _ in range(_TRIES_COUNT):
        connection = connect((call.peer, 0), call.principal)
        try:
            response = await connection.send(request)
        except ConnectionFailed as error:
            raise Unavailable(f"the slot's leader cannot be reached: {error.detail}") from error
        finally:
            connection.close()
        if response.status != _UNAVAILABLE:
            break
    headers = {name: response.headers[name] for name in response.headers.keys() & _RELAYED_HEADERS}
    return RelayedResponse(response.body, response.status, headers)
