"""The handlers of the requests that a node's cloud tier serves for its peers."""

from collections.abc import Awaitable
from functools import partial

from sprawl.cloud.cleanup.reclaimer import PollFullPass
from sprawl.cloud.cleanup.revisions import ReviseSegment
from sprawl.cloud.commit.slot_requests import SlotReport, SlotRequest
from sprawl.cloud.connection import peer_requests as requests
from sprawl.cloud.connection.binding_plan import BucketStatus
from sprawl.cloud.connection.fencing_driver import SyncOwnership
from sprawl.cloud.merge.read_repair import RepairSegment
from sprawl.cloud.plan.interfaces import Peers
from sprawl.cloud.tier import CloudTier
from sprawl.cloud.upload.coordinator_client import grant_permit
from sprawl.common.model import short_id
from sprawl.errors import Unavailable
from sprawl.rpc.endpoint import RpcEndpoint


def register_handlers(rpc: RpcEndpoint, cloud: CloudTier, peers: Peers) -> None:
    """Serve the requests on the ``CLOUD`` channel."""

    def serve_slots(sender: str, request: SlotRequest) -> Awaitable[SlotReport]:
        if peers.coordinator()[0] != sender:
            detail = f"node {short_id(sender)} is no longer the coordinator"
            raise Unavailable(detail, retry_after_s=1)
        return cloud.slots.serve(request)

    async def report_status(_: str, request: requests.GetBucketStatus) -> list[BucketStatus]:
        return [await cloud.binding.status(peers.cluster_id, request.identity)]

    recorder, register = cloud.recorder, rpc.register
    register(SlotRequest, serve_slots)
    register(requests.GetBucketStatus, report_status)
    register(requests.GetWatermarks, lambda *_: cloud.watermarks())
    register(requests.ReadEntry, lambda _, r: cloud.read_entry(r.topic_id, r.partition, r.offset))
    register(requests.RequestPermit, partial(grant_permit, recorder))
    register(requests.AnnounceObjects, lambda node, r: recorder.announce(node, r.number, r.keys))
    register(requests.CommitObjects, lambda node, r: recorder.commit(node, r.number))
    register(requests.UploadNow, lambda _, r: cloud.early_uploader.handle_request(r.lasts))
    register(requests.FlushLog, lambda *_: cloud.flush())
    register(requests.FlushMetadata, lambda *_: cloud.flush_metadata())
    register(requests.PollFlush, lambda _, r: cloud.poll_local_flush(r.flush_id))
    register(SyncOwnership, lambda _, r: cloud.fencing.serve_sync(r))
    register(ReviseSegment, lambda _, r: cloud.revisions.replace(r.key, r.obsolete, lambda: None))
    register(PollFullPass, lambda _, r: cloud.reclaimer.serve(r))
    register(RepairSegment, lambda _, r: cloud.read_repair.serve(r))
