"""Handle ``POST /v1/node/backup``, the endpoint behind ``sprawlctl backup create``."""

import msgspec
from starlette.responses import Response

from sprawl.cloud.store.layout import object_name
from sprawl.edge.request.call import Call
from sprawl.errors import InvalidRequest, NotAvailable, Unavailable
from sprawl.log.backup.protocol import MEDIA_TYPE, BackupRequest, Origin


async def run_step(call: Call) -> Response:
    """Handle one request of a ``sprawlctl backup create`` session. The response is MessagePack."""
    try:
        request = msgspec.json.decode(call.body, type=BackupRequest)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        detail = f"invalid backup request: {str(error)[:200]}"
        raise InvalidRequest(detail, code="invalid_member") from error
    return Response(msgspec.msgpack.encode(await _result(call, request)), media_type=MEDIA_TYPE)


async def _result(call: Call, request: BackupRequest) -> object:
    tier, cloud, view = call.broker.tier, call.broker.cloud, call.view
    if tier is None:
        raise NotAvailable("a backup needs the disk tier, which is off on this node")
    if request.step == "begin" and not request.node:
        if view.state != "ready":
            raise Unavailable(f"cannot back up a node that is {view.state}", retry_after_s=1)
        origin = Origin(view.cluster.cluster_id, view.node_id, view.version)
        return await tier.backups.begin(request.session, origin)
    if request.step == "read_object" and not object_name(request.key):
        raise InvalidRequest(f"{request.key!r} is not a segment object", code="invalid_member")
    if request.step in ("list_objects", "read_object"):
        return await tier.backups.read_bucket(request, cloud.stats().prefix if cloud else "")
    return await tier.backups.advance(request)
