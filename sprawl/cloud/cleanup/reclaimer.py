"""Rewrite segments without their removed messages, on the coordinator.

A periodic pass bounds the bucket's size, and a full pass leaves no removed message outside the
trash. A pass stores no state: the next one finds what is left.
"""

import asyncio
import logging
import secrets
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Annotated, Final

import msgspec
from msgspec.structs import replace

from sprawl import background
from sprawl.cloud.cleanup.preparation import Preparation
from sprawl.cloud.cleanup.progress import PassProgress
from sprawl.cloud.cleanup.revisions import Revisions
from sprawl.cloud.cleanup.selection import select_segments, split_into_batches
from sprawl.cloud.commit.recorder import Recorder
from sprawl.cloud.commit.segment_usage import merge_usages
from sprawl.cloud.commit.slot_requests import GetUsage, SegmentUsage
from sprawl.cloud.plan.interfaces import Peers
from sprawl.cloud.plan.permits import Epochs
from sprawl.common.model import COORDINATOR_SLOT
from sprawl.errors import SprawlError
from sprawl.limits import CLOUD_RECLAIM_INTERVAL_S, CLOUD_RPC_TIMEOUT_S, JANITOR_INTERVAL_S
from sprawl.rpc.channels import Channel
from sprawl.rpc.leaders import no_leader_error
from sprawl.rpc.request import NestedWire, PeerRequest

_log: Final = logging.getLogger("sprawl.log")
_POLL_S: Final = 0.25
_RETRY_S: Final = 1.0
# Manifests round expiry times up to this.
_EXPIRY_RESOLUTION_S: Final = 1.0
_REQUESTS_MAX: Final = 1024
_SEGMENTS_PER_PERIODIC_PASS: Final = 1024
# Periodic passes are at least this multiple of a scan's duration apart.
_SCAN_PAUSE_FACTOR: Final = 50

_Id = Annotated[str, msgspec.Meta(max_length=64)]


class PollFullPass(PeerRequest[PassProgress], frozen=True):
    """Starts or polls a full pass on the coordinator, or a leader's preparation for one."""

    wire = NestedWire(Channel.CLOUD, CLOUD_RPC_TIMEOUT_S, tag=13)
    id: _Id
    is_preparation: bool = False


@dataclass(slots=True)
class _Pass:
    is_full: bool
    progress: PassProgress = field(default_factory=PassProgress)


class Reclaimer:
    """Schedules passes. ``upload_state`` replaces the subscription records in the bucket."""

    def __init__(
        self,
        recorder: Recorder,
        revisions: Revisions,
        preparation: Preparation,
        *,
        peers: Callable[[], Peers | None],
        upload_state: Callable[[int], Awaitable[None]],
    ) -> None:
        self._upload_state: Final = upload_state
        self._recorder: Final = recorder
        self._revisions: Final = revisions
        self._preparation: Final = preparation
        self._peers: Final = peers
        self.full_pass_lock: Final = asyncio.Lock()
        self._requested: Final = asyncio.Event()
        # Requests share the next pass, because a running one may have missed their removals.
        self._next_full_pass = _Pass(is_full=True)
        self._pass_by_request: Final[dict[str, _Pass]] = {}
        # When periodic passes retry the segments that could not be rewritten, by key.
        self._retry_at_s: dict[str, float] = {}
        # The estimates of the candidates that were not worth rewriting, by key.
        self._rejected: dict[str, int] = {}
        self._scan_duration_s = 0.0
        self._last_error = ""

    async def request_full_pass(self, request_id: str) -> PassProgress:
        """Start a full pass for a new ``request_id``, and return its progress. Works on any node.

        Call it until the pass is done: a new coordinator then starts it again. Raises SprawlError.
        """
        peers = self._peers()
        coordinator = (
            peers.coordinator()[0] if peers and peers.is_remote(COORDINATOR_SLOT) else None
        )
        return await self._send(coordinator, PollFullPass(request_id))

    async def run(self) -> None:
        """Run passes, and prepare for those of other nodes, until cancelled."""
        passes = background.repeat("cloud.reclaim", self._run_next_pass)
        await asyncio.gather(passes, self._preparation.run())

    async def run_periodic_pass(self) -> None:
        """Rewrite the segments for which that is worthwhile. Raises SprawlError."""
        await self._rewrite_segments(_Pass(is_full=False), self._recorder.epoch)

    async def _send(self, node_id: str | None, request: PollFullPass) -> PassProgress:
        """Send a request to a peer, or to this node if ``node_id`` is None."""
        if node_id is None or (peers := self._peers()) is None:
            return self.serve(request)
        return await peers.call(node_id, request)

    def serve(self, request: PollFullPass) -> PassProgress:
        """Handle a request from this node or a peer."""
        if request.is_preparation:
            return self._preparation.request(request.id)
        self._recorder.require_leading(self._recorder.epoch)
        if request.id not in self._pass_by_request:
            if len(self._pass_by_request) >= _REQUESTS_MAX:
                del self._pass_by_request[next(iter(self._pass_by_request))]
            self._pass_by_request[request.id] = self._next_full_pass
            self._requested.set()
        progress = self._pass_by_request[request.id].progress
        return progress if progress.is_done else replace(progress, error=self._last_error)

    async def _run_next_pass(self) -> None:
        pause_s = min(_SCAN_PAUSE_FACTOR * self._scan_duration_s, JANITOR_INTERVAL_S)
        await background.wait_for_event(self._requested, max(CLOUD_RECLAIM_INTERVAL_S, pause_s))
        if self._requested.is_set():
            self._requested.clear()
            current, self._next_full_pass = self._next_full_pass, _Pass(is_full=True)
            async with self.full_pass_lock:
                await self._run_full_pass(current)
        elif self._revisions.is_writable:
            await self.run_periodic_pass()

    def _report_error(self, error: SprawlError) -> None:
        if error.detail != self._last_error:
            _log.warning("reclaiming space in the bucket will be retried: %s", error.detail)
        self._last_error = error.detail

    async def _run_full_pass(self, current: _Pass) -> None:
        """Retry a pass until it is done, or until this node is no longer the coordinator."""
        is_prepared, omission = False, ""
        await asyncio.sleep(_EXPIRY_RESOLUTION_S)
        while (epoch := self._recorder.epoch) is not None:
            try:
                if not is_prepared:
                    omission = await self._prepare_leaders(epoch)
                    is_prepared = True
                await self._rewrite_segments(current, epoch)
                await self._upload_state(epoch)
            except SprawlError as error:
                self._report_error(error)
                await asyncio.sleep(_RETRY_S)
            else:
                current.progress = replace(
                    current.progress, is_done=True, error=current.progress.error or omission
                )
                return
        self._pass_by_request.clear()

    async def _prepare_leaders(self, epoch: int) -> str:
        """Wait until all leaders are prepared. Return what one of them had to skip, or ""."""
        request = PollFullPass(secrets.token_hex(16), is_preparation=True)
        assignments = self._slots_by_peer()
        await self._recorder.require_all_leaders(epoch)
        while True:
            results = [await self._send(node_id, request) for node_id in (None, *assignments)]
            self._recorder.require_leading(epoch)
            if assignments != self._slots_by_peer():
                raise no_leader_error("a slot's leader changed")
            if all(one.is_done for one in results):
                break
            self._last_error = next((one.error for one in results if one.error), "")
            await asyncio.sleep(_POLL_S)
        # The scan must find every committed build in all of its slots.
        async with self._recorder.exclusive(epoch):
            self._last_error = ""
        return next((one.error for one in results if one.error), "")

    def _slots_by_peer(self) -> dict[str, Epochs]:
        peers = self._peers()
        return {node_id: peers.uploads(node_id) for node_id in peers.uploaders()} if peers else {}

    async def _rewrite_segments(self, current: _Pass, epoch: int | None) -> None:
        clock = asyncio.get_running_loop().time
        selected = await self._find_segments(epoch, is_full=current.is_full)
        current.progress = replace(current.progress, remaining_segments=len(selected), error="")
        for batch in split_into_batches(selected):
            if self._requested.is_set() and not current.is_full:
                break
            started_s = clock()
            results = await self._revisions.remove_rows({one.key: one.removals for one in batch})
            for usage in batch:
                self._record_result(current, usage, results.get(usage.key, usage.size_bytes))
            self._last_error = ""
            if not current.is_full:
                # Leave at least half of the time to the commits of uploads.
                await asyncio.sleep(clock() - started_s)
        self._last_error = ""
        if count := current.progress.rewritten_segments:
            size = current.progress.reclaimed_bytes
            _log.info("rewrote %d segments without %d bytes of removed messages", count, size)

    async def _find_segments(self, epoch: int | None, *, is_full: bool) -> list[SegmentUsage]:
        clock = asyncio.get_running_loop().time
        await self._revisions.recover(is_full=is_full)
        started_s = clock()
        report = await self._recorder.leaders.require(GetUsage([], is_full), epoch)
        if is_full and report.has_segments:
            # Otherwise the recovery above was skipped, and replaced revisions may be left.
            self._revisions.require_recovered()
        self._retry_at_s = {key: at_s for key, at_s in self._retry_at_s.items() if at_s > started_s}
        candidates = report.candidates
        if is_full:
            keys = None if report.has_more_candidates else [*candidates]
            selected = await self._check_candidates(keys, epoch, is_full=True)
        else:
            self._rejected = dict(self._rejected.items() & candidates.items())
            skipped = self._rejected.keys() | self._retry_at_s.keys()
            keys = [key for key in candidates if key not in skipped][:_SEGMENTS_PER_PERIODIC_PASS]
            selected = await self._check_candidates(keys, epoch, is_full=False)
            self._rejected |= {k: candidates[k] for k in set(keys) - {one.key for one in selected}}
        self._scan_duration_s = clock() - started_s
        return selected

    async def _check_candidates(
        self, keys: list[str] | None, epoch: int | None, *, is_full: bool
    ) -> list[SegmentUsage]:
        """Get the usage of segments from all slots, and select those to rewrite. None means all."""
        if keys == []:
            return []
        usages = (await self._recorder.leaders.require(GetUsage(keys), epoch)).usages
        return await asyncio.to_thread(
            lambda: select_segments(merge_usages(usages), is_full=is_full)
        )

    def _record_result(
        self, current: _Pass, usage: SegmentUsage, result: int | SprawlError
    ) -> None:
        """Count a segment's new size, or report why it was not rewritten."""
        progress = current.progress
        if isinstance(result, SprawlError):
            error = f"cannot rewrite segment {usage.key}: {result.detail}"
            _log.warning("%s", error)
            self._retry_at_s[usage.key] = asyncio.get_running_loop().time() + JANITOR_INTERVAL_S
            current.progress = replace(progress, error=error)
            return
        current.progress = replace(
            progress,
            rewritten_segments=progress.rewritten_segments + 1,
            remaining_segments=progress.remaining_segments - 1,
            reclaimed_bytes=progress.reclaimed_bytes + max(0, usage.size_bytes - result),
        )
