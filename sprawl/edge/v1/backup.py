"""Handle ``POST /v1/node/backup``, the endpoint behind ``sprawlctl backup create``."""

import msgspec
from starlette.responses import Response

from sprawl.backup.protocol import MEDIA_TYPE, BackupRequest, Origin
from sprawl.edge.request.call import Call
from sprawl.errors import InvalidRequest, NotAvailable, Unavailable


async def run_step(call: Call) -> Response:
    """Handle one request of a ``sprawlctl backup create`` session. The response is MessagePack."""
    try:
        request = msgspec.json.decode(call.body, type=BackupRequest)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        detail = f"invalid backup request: {str(error)[:200]}"
        raise InvalidRequest(detail, code="invalid_member") from error
    return Response(msgspec.msgpack.encode(await _result(call, request)), media_type=MEDIA_TYPE)


async def _result(call: Call, request: BackupRequest) -> object:
    backups, view = call.broker.backups, call.view
    if backups is None:
        raise NotAvailable("a backup needs the disk tier, which is off on this node")
    if request.step == "begin" and not request.node:
        if view.state != "ready":
            raise Unavailable(f"cannot back up a node that is {view.state}", retry_after_s=1)
        origin = Origin(view.cluster.cluster_id, view.node_id, view.version)
        return await backups.begin(request.session, origin)
    return await backups.advance(request)
