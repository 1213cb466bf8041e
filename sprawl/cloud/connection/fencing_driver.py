"""Run the fencing protocol on one node, share its result with the cluster, and fork on request.

The coordinator polls the bucket; followers poll the coordinator.
See docs/reference/cloud-tier.md#fencing.
"""

import asyncio
import logging
import secrets
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import msgspec

from sprawl import background
from sprawl.cloud.commit.recorder import Recorder, object_names_of
from sprawl.cloud.commit.slot_requests import ListSegments
from sprawl.cloud.fencing.generations import Location
from sprawl.cloud.fencing.history import put_history
from sprawl.cloud.fencing.ownership import POLL_S
from sprawl.cloud.plan.interfaces import Peers
from sprawl.cloud.stats import NON_ATOMIC_FENCING
from sprawl.cloud.store.layout import (
    CONDITIONAL_PUT_KEY,
    DATA_PREFIX,
    TRASH_PREFIX,
    cluster_prefix,
    locate_objects,
    object_name,
)
from sprawl.cloud.store.prefix import Prefix
from sprawl.errors import InvalidRequest, SprawlError
from sprawl.limits import CLOUD_RPC_TIMEOUT_S
from sprawl.log.catalogue.bucket_identity import OwnerRecord
from sprawl.rpc.channels import Channel
from sprawl.rpc.request import NestedWire, PeerRequest
from sprawl.util.concurrency import map_concurrently

_log: Final = logging.getLogger("sprawl.log")
# The worker holds each object in memory twice.
_FORK_COPIES_MAX: Final = 4


class OwnershipState(msgspec.Struct, frozen=True):
    """The coordinator's state of bucket ownership."""

    record: OwnerRecord
    is_owner: bool
    fence_reason: str
    is_forking: bool
    fork_status: str


class SyncOwnership(PeerRequest[OwnershipState], array_like=False, frozen=True):
    """Send a follower's bucket ownership state to the coordinator, which returns its own."""

    wire = NestedWire(Channel.CLOUD, CLOUD_RPC_TIMEOUT_S, tag=9)
    record: OwnerRecord
    is_owner: bool
    location: Location
    starts_fork: bool


class Fencing:
    """Stops bucket writes when another copy of this cluster owns the prefix, and runs forks.

    A fork copies a fenced cluster's objects to a new prefix, where it can write again. ``is_bound``
    returns whether the bucket is reachable and has this log's history. ``switch_prefix`` points the
    tier at the prefix of a fork; it is idempotent.
    """

    def __init__(
        self,
        recorder: Recorder,
        *,
        peers: Callable[[], Peers | None],
        is_bound: Callable[[], bool],
        switch_prefix: Callable[[str], Awaitable[None]],
    ) -> None:
        self._recorder = recorder
        self._ownership = recorder.ownership
        self._peers = peers
        self._is_bucket_usable = is_bound
        self._switch_prefix = switch_prefix
        # Kept after a failed fork, so that a retry leaves no second partial copy.
        self._fork_id = ""
        self.prepare_fork: Callable[[Prefix, int | None], Awaitable[None]] | None = None
        self.is_forking = False
        self.fork_status = ""
        """Progress of the running fork, or why the last one failed."""
        self.is_atomic: bool | None = None
        """Whether the store enforces conditional puts. None until this node has tested it."""

    async def run(self) -> None:
        """Check bucket ownership periodically and run requested forks, until cancelled."""
        wait = partial(asyncio.sleep, POLL_S)
        poll = partial(background.repeat, wait=wait, run_first=True, retry_s=POLL_S)
        # Separate tasks: waiting for a commit must not delay the response to a probe.
        await asyncio.gather(
            poll("cloud.ownership", self._poll_ownership),
            poll("cloud.inventory", self._reconcile_inventory),
            self._test_conditional_put(),
        )

    async def start_fork(self) -> None:
        """Start copying all objects to a new prefix. Raises InvalidRequest unless fenced."""
        if self._recorder.prefix.remote.is_read_only:
            raise InvalidRequest("a rehearsal cannot write to the bucket", code="invalid_parameter")
        if self._recorder.epoch is None:
            await self.sync(starts_fork=True)
        elif not self.is_forking:
            if not self._ownership.fence_reason:
                raise InvalidRequest(
                    f"the cloud tier is not fenced, so it keeps using {self._recorder.prefix}",
                    code="invalid_parameter",
                )
            self.is_forking, self.fork_status = True, "listing objects"

    async def sync(self, *, starts_fork: bool = False) -> None:
        """On a follower, exchange bucket ownership state with the coordinator.

        ``starts_fork`` also asks the coordinator to move the fenced cluster to a new prefix.
        """
        ownership, peers = self._ownership, self._peers()
        if peers is None or not peers.is_remote(0):
            return
        request = SyncOwnership(
            ownership.record, ownership.is_owner, ownership.location, starts_fork
        )
        response = await peers.call_coordinator(request)
        if await self._apply_owner_record(response.record) and self._recorder.epoch is None:
            ownership.is_owner |= response.is_owner
            ownership.set_fence(response.fence_reason)
            self.is_forking, self.fork_status = response.is_forking, response.fork_status

    async def serve_sync(self, request: SyncOwnership) -> OwnershipState:
        """On the coordinator, merge a follower's bucket ownership state and return its own."""
        ownership = self._ownership
        self._recorder.require_leading(self._recorder.epoch)
        if await self._apply_owner_record(request.record):
            ownership.member_locations.add(request.location)
            ownership.is_owner |= request.is_owner and not ownership.fence_reason
        if request.starts_fork:
            await self.start_fork()
        return OwnershipState(
            ownership.record,
            ownership.is_owner,
            ownership.fence_reason,
            self.is_forking,
            self.fork_status,
        )

    async def _apply_owner_record(self, record: OwnerRecord) -> bool:
        """Apply a peer's bucket owner record. Return False if it belongs to a different log.

        That happens until a new replica has adopted the cluster's bucket identity.
        """
        if record.history != self._ownership.record.history:
            return False
        await self._ownership.store_record_if_newer(record)
        await self._apply_fork()
        return True

    async def _apply_fork(self) -> None:
        if fork_id := self._ownership.record.fork_id:
            await self._switch_prefix(fork_id)

    async def _poll_ownership(self) -> None:
        await self._apply_fork()
        if self._recorder.epoch is None:
            await self.sync()
        elif self.is_forking:
            try:
                # A new coordinator may find that its predecessor completed the fork.
                if self._ownership.fence_reason:
                    await self._fork_to_new_prefix()
                self.fork_status = ""
            except SprawlError as error:
                self.fork_status = f"fork failed: {error.detail}"
                _log.warning("%s", self.fork_status)
            self.is_forking = False
        elif self._is_bucket_usable():
            await self._ownership.poll()

    async def _reconcile_inventory(self) -> None:
        if (
            self._recorder.epoch is not None
            and self._ownership.is_owner
            and self._is_bucket_usable()
        ):
            await self._recorder.reconcile()

    async def _test_conditional_put(self) -> None:
        """Set ``is_atomic`` as soon as this cluster may write to the prefix."""
        prefix = self._recorder.prefix
        while self.is_atomic is None:
            await asyncio.sleep(POLL_S)
            if self._ownership.is_owner and self._is_bucket_usable():
                try:
                    key = prefix.path + CONDITIONAL_PUT_KEY
                    self.is_atomic = await prefix.remote.supports_conditional_put(key)
                except SprawlError as error:
                    _log.debug("conditional put test failed: %s", error.detail)
        if not self.is_atomic:
            _log.warning("%s", NON_ATOMIC_FENCING)

    async def _fork_to_new_prefix(self) -> None:
        """Copy every object that the log references, then commit the new prefix."""
        recorder, source, epoch = self._recorder, self._recorder.prefix, self._recorder.epoch
        # An attempt can fail although its commit takes effect.
        if self._fork_id in ("", self._ownership.record.fork_id):
            self._fork_id = secrets.token_hex(16)
        fork_id = self._fork_id
        target = Prefix(source.remote, cluster_prefix(fork_id))
        async with recorder.commit_lock:
            # Drop open permits and finish a partly recorded build, as a new coordinator does.
            recorder.require_leading(epoch)
            recorder.lead(epoch)
            await recorder.catch_up()
            await recorder.finish_builds(epoch)
        if self.prepare_fork is not None:
            await self.prepare_fork(target, epoch)
        async with recorder.commit_lock:
            report = await recorder.leaders.require(ListSegments(), epoch)
            names = await asyncio.to_thread(object_names_of, report.segments)
            located = await _prepare_copies(source, target, names)
            keys = list(located)
            missing = {name for name in names if "-" in name}

            async def copy(numbered: tuple[int, str]) -> None:
                count, key = numbered
                self.fork_status = f"copied {count} of {len(keys)} objects to {target.path}"
                recorder.require_leading(epoch)
                is_copied = await source.remote.copy(located[key], target.path + key)
                if is_copied and key.startswith(DATA_PREFIX):
                    missing.discard(object_name(key))

            await map_concurrently(copy, enumerate(keys), _FORK_COPIES_MAX)
            history, level = self._ownership.record.history, recorder.bucket_level.node_level()
            await put_history(source.remote, fork_id, history, level=level)
            await self._ownership.commit_fork(fork_id, epoch)
            self._fork_id = ""
            await self._apply_fork()
        if missing:
            _log.warning(
                "%d segments were deleted before the fork; `sprawlctl tier verify` lists them",
                len(missing),
            )


async def _prepare_copies(source: Prefix, target: Prefix, names: frozenset[str]) -> dict[str, str]:
    """Map the key of each object in ``names`` to the full key from which a fork copies it.

    Delete the other builds that an interrupted attempt has left in ``target``.
    """
    existing = [info.key for info in await target.objects()]
    await map_concurrently(
        target.delete, [key for key in existing if (name := object_name(key)) and name not in names]
    )
    staged = [key for key in existing if key.startswith(TRASH_PREFIX)]
    # The owner may have replaced some segments and moved them to the trash.
    stored = [info.key for info in await source.objects()]
    return {
        key: prefix.path + current
        for prefix, keys in ((target, staged), (source, stored))
        for key, current in locate_objects(keys).items()
        if object_name(key) in names
    }
