"""The first subscription or group of a cluster has all later ones lie in the slots of their names.

In: a sound call that is about to make one. Out: its answer, where that has to come from whoever has its slot then. Source: docs/design/subscription-slots.md.
"""

from typing import Final
from urllib.parse import quote

from starlette.responses import Response

from sprawl.broker.publish_remote import ask_leader
from sprawl.client.http import Request
from sprawl.edge.call import Call

_PASSED: Final = ("content-type", "retry-after")
# The first try may reach a leader a moment before word that it has the slot's subscriptions, and is refused then.
_TRIES_COUNT: Final = 2
_UNAVAILABLE: Final = 503


async def answer_as_first(call: Call) -> Response | None:
    """Has the slots used from now on where nothing is there to keep as it is; None when this node goes on with the call."""
    upgrade, connect = call.context.upgrade, call.context.connect
    if upgrade is None or connect is None or not await upgrade.begin_if_unused():
        return None
    # It came to this node as the home.
    target = f"{quote(call.url_path)}?{call.raw_query.decode('latin-1')}"
    request = Request(call.method, target, (("Content-Type", "application/json"),), call.body)
    for _ in range(_TRIES_COUNT):
        answer = await ask_leader(connect(), request, "the leader of its slot")
        if answer.status != _UNAVAILABLE:
            break
    headers = {name: answer.headers[name] for name in answer.headers.keys() & _PASSED}
    return Response(answer.body, answer.status, headers)
