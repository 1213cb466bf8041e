"""Run the phases of a full compaction on this node, for the node that drives it."""

import asyncio
import logging
import time
from collections.abc import Callable
from dataclasses import dataclass
from enum import IntEnum
from typing import TYPE_CHECKING, Final

import msgspec

from sprawl.broker.operations.requests.base import Operation
from sprawl.broker.peers import Peers
from sprawl.broker.storage.state_cleanup import StateCleanup
from sprawl.errors import SprawlError, Unavailable
from sprawl.rpc.channels import Channel
from sprawl.rpc.request import Wire

if TYPE_CHECKING:
    from sprawl.log.full_compaction import FullCompaction

_log: Final = logging.getLogger("sprawl.log")
_RETRY_PAUSE_S_MAX: Final = 5.0
_JOBS_MAX: Final = 16
_MESSAGES_MAX: Final = 10


class Phase(IntEnum):
    """The phases, in order. All reachable nodes complete one before the next starts."""

    RETENTION = 1
    ERASURE = 2


class PhaseProgress(msgspec.Struct, array_like=True, frozen=True):
    """A node's progress. ``detail`` says why its last attempt has to be repeated."""

    is_done: bool = False
    remaining_bytes: int = 0
    detail: str = ""
    errors: list[str] = []
    warnings: list[str] = []


class PhaseRequest(Operation[PhaseProgress | None], tag=1, frozen=True):
    """Starts, retries or polls the phases up to ``phase``."""

    wire = Wire(Channel.TABLE, 5.0, b"compaction")
    compaction_id: str
    phase: Phase
    awaits_followers: bool = False
    """Whether the first phase waits for all followers."""
    is_repeat: bool = False
    """Whether the first phase runs again only to seal the log."""


@dataclass(slots=True)
class _Job:
    log: FullCompaction
    cleanup: StateCleanup | None
    completed_phase: int = 0
    is_retention_applied: bool = False
    detail: str = ""
    retry_at_s: float = 0.0


class CompactionWorker:
    """Runs one attempt at a time. Only a request starts one, so an abandoned job does nothing.

    ``new_compaction`` is None on a node without a disk tier.
    """

    def __init__(
        self,
        new_compaction: Callable[[], FullCompaction] | None,
        new_cleanup: Callable[[], StateCleanup],
        peers: Peers | None,
    ) -> None:
        self._new_cleanup: Final = new_cleanup
        self._new_compaction: Final = new_compaction
        self._peers: Final = peers
        self._jobs: Final[dict[str, _Job]] = {}
        self._attempts: Final[dict[str, asyncio.Task[None]]] = {}
        self._lock: Final = asyncio.Lock()
        self._is_stopped = False

    def stop(self) -> None:
        """Cancel the attempts in progress, and reject further requests."""
        self._is_stopped = True
        for task in self._attempts.values():
            task.cancel()

    def advance(self, request: PhaseRequest) -> PhaseProgress | None:
        """Start an attempt if one is due. Return the progress, or None without a disk tier."""
        if self._new_compaction is None:
            return None
        if self._is_stopped:
            raise Unavailable("the node is shutting down", retry_after_s=1)
        key = request.compaction_id
        if (job := self._jobs.pop(key, None)) is None:
            job = _Job(self._new_compaction(), None if request.is_repeat else self._new_cleanup())
        self._jobs[key] = job
        if len(self._jobs) > _JOBS_MAX:
            del self._jobs[next(iter(self._jobs))]
        is_done = job.completed_phase >= request.phase
        is_due = not is_done and time.monotonic() >= job.retry_at_s
        if is_due and key not in self._attempts and len(self._attempts) < _JOBS_MAX:
            attempt = self._attempt(job, request)
            self._attempts[key] = asyncio.create_task(attempt, name="broker.compact-log")
            self._attempts[key].add_done_callback(lambda _: self._attempts.pop(key))
        errors, warnings = job.log.errors[:_MESSAGES_MAX], job.log.warnings[:_MESSAGES_MAX]
        return PhaseProgress(is_done, job.log.remaining_bytes, job.detail, errors, warnings)

    async def _attempt(self, job: _Job, request: PhaseRequest) -> None:
        async with self._lock:
            started_s, job.detail = time.monotonic(), ""
            try:
                if job.cleanup is not None:
                    await job.cleanup.run()
                    job.log.errors.extend(job.cleanup.errors)
                    job.cleanup = None
                if not job.is_retention_applied:
                    await job.log.apply_retention()
                    if self._peers is not None:
                        await self._peers.propagate_metadata(includes_followers=True)
                    job.is_retention_applied = True
                if job.completed_phase < Phase.RETENTION:
                    if request.awaits_followers:
                        job.log.require_replicated()
                    job.completed_phase = Phase.RETENTION
                if request.phase == Phase.ERASURE:
                    await job.log.erase()
                    job.completed_phase = Phase.ERASURE
            except Unavailable as error:
                # The more an attempt costs, the later it is repeated.
                pause_s = min(time.monotonic() - started_s, _RETRY_PAUSE_S_MAX)
                job.detail, job.retry_at_s = error.detail, time.monotonic() + pause_s
            except Exception as error:  # noqa: BLE001 - reported to the caller
                _log.exception("full compaction failed")
                job.log.errors.append(
                    error.detail if isinstance(error, SprawlError) else repr(error)
                )
                job.completed_phase = Phase.ERASURE
