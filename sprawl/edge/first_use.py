"""The first subscription or group of a cluster has all later ones lie in the slots of their names.

In: a call that may make one. Out: its answer, by whoever has its slot then. Source: docs/design/subscription-slots.md.
"""

from collections.abc import Awaitable, Callable
from functools import wraps
from typing import Final
from urllib.parse import quote

from starlette.responses import Response

from sprawl.broker.publish_away import ask_leader
from sprawl.client.http import Request
from sprawl.edge.call import Call

_PASSED: Final = ("content-type", "retry-after")

Making = Callable[[Call], Awaitable[Response]]


def may_be_first(handler: Making) -> Making:
    """The same handler, which has the slots used first where nothing is there to keep as it is."""

    @wraps(handler)
    async def handle(call: Call) -> Response:
        upgrade, connect = call.context.upgrade, call.context.connect
        if upgrade is None or connect is None or not await upgrade.begin_if_unused():
            return await handler(call)
        # It came to this node as the home.
        target = f"{quote(call.url_path)}?{call.raw_query.decode('latin-1')}"
        request = Request(call.method, target, (("Content-Type", "application/json"),), call.body)
        answer = await ask_leader(connect(), request, "the leader of its slot")
        headers = {name: answer.headers[name] for name in answer.headers.keys() & _PASSED}
        return Response(answer.body, answer.status, headers)

    return handle
