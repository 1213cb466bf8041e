"""Decide whether this cluster may write to its prefix, and fence it if not.

Copies of a data directory share a cluster id and a history, so neither identifies the writer.
Before each change to the bucket the coordinator commits the next generation to the log, then
creates it in the bucket. A cluster that finds a generation its log does not know is a stale copy.
A copy that is not stale has to probe first; a running owner responds by advancing the generation,
which makes the copy stale. See docs/design/cloud.md, Ownership.

A generation records its writer's directory (path and inode) and mount (boot id and device). If a
member matches both, the coordinator owns the prefix at once. If only the directory matches, it owns
the prefix after an unanswered probe. Otherwise it probes at startup, and again before its first
upload. Followers share this state, so a failover needs no probe. On a store without conditional
puts, two simultaneous writers are separated at their next check.
"""

import asyncio
import logging
import secrets
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import TYPE_CHECKING, Final, Protocol

import msgspec
from msgspec.structs import replace

from sprawl.cloud.fencing import generations
from sprawl.cloud.fencing.generations import Generation, Location
from sprawl.cloud.fencing.history import BucketLevel
from sprawl.cloud.store.layout import OWNER_LIVENESS_PROBE_KEY
from sprawl.cloud.store.prefix import Days, Prefix
from sprawl.errors import Unavailable
from sprawl.log.catalogue.bucket_identity import OwnerRecord, decode_owner
from sprawl.log.catalogue.manifest_records import OWNER_KEY
from sprawl.log.store.log_store import LogStore

if TYPE_CHECKING:
    from sprawl.log.tiering_source import TieringSource

_log: Final = logging.getLogger("sprawl.log")

POLL_S: Final = 1.0
"""Interval at which the owner looks for a probe."""
PROBE_WAIT_S: Final = 6.0
"""Time that a running owner has to respond to a probe."""
# An idle owner and a fenced cluster read the generation only this often.
_RECHECK_S: Final = 30.0
# The same for a cluster whose probe has had no response.
_UNDECIDED_RECHECK_S: Final = 3.0


class Coordinator(Protocol):
    """The log operations that bucket fencing needs; implemented by ``Recorder``."""

    epoch: int | None

    def require_leading(self, epoch: int | None) -> None:
        """Raise Unavailable unless this node is still the coordinator in ``epoch``."""

    async def catch_up(self) -> None:
        """Wait until this node knows everything that earlier coordinators committed."""

    async def commit_owner(self, value: bytes, epoch: int | None) -> None:
        """Append an encoded bucket owner record and wait until a majority has synced it.

        Raises Unavailable unless this node is the coordinator in ``epoch``.
        """

    async def unknown_builds(self, *, only_recent: bool) -> tuple[bool, set[str]]:
        """Inspect the complete uploads in the bucket that the log has not recorded.

        Return whether one reaches past the end of the log and, if none does, the object names of
        those whose data this log has yet to upload.
        """


class Ownership:
    """One node's view of whether this cluster, and not a copy of it, owns the bucket prefix.

    Only the coordinator reads and writes the generation objects that decide this. ``check_contact``
    returns why the bucket is unreachable or has another history, or "".
    """

    def __init__(
        self,
        *,
        prefix: Prefix,
        coordinator: Coordinator,
        store: LogStore,
        disk: TieringSource,
        history: Callable[[], str],
        bucket_level: BucketLevel,
        check_contact: Callable[[], Awaitable[str]],
        now_ns: Callable[[], int],
    ) -> None:
        self._prefix = prefix
        self._coordinator = coordinator
        self._log_store = store
        self._disk = disk
        self._history_id = history
        self._bucket_level = bucket_level
        self._check_bucket_connection = check_contact
        self._now_ns = now_ns
        self._lock = asyncio.Lock()
        self._writer_id = secrets.token_hex(16)
        self._owner_record = decode_owner(store.state.get(OWNER_KEY))
        self._last_record_serial = 0
        self._latest_generation: Generation | None = None
        self._checked_epoch: int | None = None
        self._started_checks_count = 0
        # The number of the last check, or 0 if it or the creation of a generation has failed.
        self._valid_check_number = 0
        self._next_check_at_s = 0.0
        self._has_probed = False
        self._takeover_probe: tuple[float, Generation | None] | None = None
        self.location: Final = generations.locate(store.path.parent)
        self.member_locations: Final[set[Location]] = {self.location}
        self.is_owner = False
        """This cluster is known to be the prefix's writer. Followers share it for failover."""
        self.is_newly_acquired = False
        """Whether this node has acquired the prefix, and the janitor has yet to list all of it."""
        self.is_locked_out = False
        """Whether the prefix is another log's, so that only a fork can lift the fence."""
        self.fence_reason = ""
        """Why this cluster must not write, with instructions for the operator; otherwise empty."""

    @property
    def record(self) -> OwnerRecord:
        """The newest committed bucket ownership record that this node knows."""
        return self._owner_record.for_history(self._history_id())

    @property
    def is_new_term(self) -> bool:
        """Whether this node has yet to read the generation in its current coordinator epoch."""
        return self._checked_epoch != self._coordinator.epoch

    @property
    def disposable(self) -> Mapping[str, int]:
        """The object names of uncommitted uploads and expired segments, with the time added.

        Cleanup may delete them unless the log or an active upload permit references them.
        """
        return {} if self._latest_generation is None else self._latest_generation.disposable

    @property
    def disposable_days(self) -> Mapping[str, str]:
        """The day of each ``disposable`` name, unless an earlier release has dropped it."""
        return {} if self._latest_generation is None else self._latest_generation.days

    def unfinished_days(self, other_days: Collection[str] = ()) -> Days:
        """Return the days in which an unfinished operation may have objects, and ``other_days``."""
        days = self.disposable_days
        if self.is_newly_acquired or self.disposable.keys() - days.keys():
            return None
        return {*days.values(), *other_days}

    async def store_record_if_newer(self, record: OwnerRecord) -> None:
        """Persist a committed bucket ownership record if it is newer than the known one."""

        def write() -> None:
            # Sealing may have stored a newer record, which it would not apply again.
            if record.serial > decode_owner(self._log_store.state.get(OWNER_KEY)).serial:
                self._log_store.state.put({OWNER_KEY: msgspec.json.encode(record)})

        if record.serial > self._owner_record.serial:
            self._owner_record, self._next_check_at_s = record, 0.0
            await self._disk.run_transaction(write)

    def set_fence(self, reason: str) -> None:
        """Block this node's bucket writes for ``reason``, or allow them again if it is empty."""
        if self.is_locked_out:
            return
        if reason and reason != self.fence_reason:
            # One line per sentence, because the log truncates long messages.
            for sentence in reason.split(". "):
                _log.error("the cloud tier is fenced: %s", sentence)
        elif self.fence_reason and not reason:
            _log.warning("the cloud tier is no longer fenced")
        self.fence_reason = reason
        if reason:
            self.is_owner = False

    def lock_out(self, reason: str) -> None:
        """Block this node's writes under the current prefix permanently."""
        self.set_fence(reason)
        self.is_locked_out = True

    async def poll(self) -> None:
        """Detect another writer of the prefix, and send or respond to ownership probes.

        The coordinator calls this regularly. Raises Unavailable if a check fences this cluster.
        """
        if self.is_new_term or _now_s() >= self._next_check_at_s:
            await self.check()
        if self.fence_reason or self._latest_generation is None:
            return
        if self.is_owner:
            await self._respond_to_probe()
            if self._bucket_level.is_outdated:
                await self.acquire()
        elif any(
            self._latest_generation.location[0] == directory
            for directory, _ in self.member_locations
        ):
            # The last writer's directory after a reboot, or a block-level snapshot of it.
            await self.acquire()
        elif not self._has_probed:
            # A copy acquires nothing until it has to write, so the original can still come back.
            await self._write_probe_object()

    async def check(self) -> None:
        """Check that no other copy of this cluster has written to the bucket prefix.

        Otherwise fence this cluster and raise Unavailable.
        """
        async with self._lock:
            await self._check_ownership()

    async def acquire(
        self, *, mark: Mapping[str, str] | None = None, unmark: Collection[str] = ()
    ) -> None:
        """Confirm that this cluster owns the bucket prefix and record its level, before a write.

        ``mark`` and ``unmark`` are object names to add to and remove from ``disposable``, the set
        that cleanup may delete. ``mark`` also has their days. Can wait ``PROBE_WAIT_S`` for another
        owner to respond. Raises Unavailable if this cluster is fenced or this node is not the
        coordinator.
        """
        earlier_checks_count = self._started_checks_count
        async with self._lock:
            # Callers that wait for the lock share a check that started after their calls.
            if self._valid_check_number > earlier_checks_count and self._is_last_check_current():
                epoch = self._checked_epoch
                self._coordinator.require_leading(epoch)
            else:
                epoch = await self._check_ownership()
            if not self.is_owner:
                await self._write_probe_object()
                deadline_s = _now_s() + PROBE_WAIT_S
                while not self.is_owner:
                    await asyncio.sleep(min(POLL_S, PROBE_WAIT_S))
                    has_expired = _now_s() >= deadline_s
                    epoch = await self._check_ownership()
                    self.is_owner |= has_expired
            await self._bucket_level.record()
            names = dict.fromkeys(sorted(mark or ()), self._now_ns()) | dict(self.disposable)
            names = {name: at_ns for name, at_ns in names.items() if name not in unmark}
            if names != self.disposable:
                await self._create_next_generation(names, epoch, new_days=mark)

    async def renew(self) -> None:
        """As the owner, create a generation, so that a lifecycle rule does not expire the last one."""
        async with self._lock:
            epoch = await self._check_ownership()
            if self.is_owner:
                await self._create_next_generation(dict(self.disposable), epoch)

    async def is_vacant(self) -> bool:
        """Return True once a restored log may take over the prefix. Call it until then.

        Fences this node if the previous owner responds to the probe.
        """
        now_s = _now_s()
        latest = await generations.read_latest(self._prefix, ())
        if latest is None:
            return True
        if self._takeover_probe is None:
            await self._prefix.put(OWNER_LIVENESS_PROBE_KEY, self._writer_id.encode())
            self._takeover_probe = _now_s() + PROBE_WAIT_S, latest
        deadline_s, probed = self._takeover_probe
        if latest != probed:
            self.set_fence(
                self._fence_message("the cluster that this one was restored from is still running")
            )
        return not self.fence_reason and now_s >= deadline_s

    async def commit_fork(self, fork_id: str, epoch: int | None) -> None:
        """Commit that the cluster's objects are under a new prefix from now on."""
        async with self._lock:
            await self._load_record()
            await self._commit_owner_record(
                OwnerRecord(history=self._history_id(), fork_id=fork_id), epoch
            )

    def forget_previous_prefix(self) -> None:
        """Forget what was read under the previous prefix."""
        self._latest_generation = self._checked_epoch = None
        self.is_locked_out = False
        self.set_fence("")

    async def _check_ownership(self) -> int | None:
        self._started_checks_count += 1
        self._valid_check_number = 0
        epoch = self._coordinator.epoch
        self._coordinator.require_leading(epoch)
        if self.is_locked_out:
            raise Unavailable(self.fence_reason, retry_after_s=1)
        is_new_term = self._checked_epoch != epoch
        if is_new_term:
            await self._coordinator.catch_up()
            await self._load_record()
        if self.record.fork_id not in self._prefix.path:
            raise Unavailable("the cloud tier is switching to a new prefix", retry_after_s=1)
        hints = [number for number, _ in self.record.accepted] or [0]
        latest = await generations.read_latest(self._prefix, hints)
        # After the read: a generation of another history is a predecessor's, not a successor's.
        await self._require_bucket_connection()
        is_unowned = latest is None or latest.history not in ("", self._history_id())
        if self.record.is_behind or not (is_unowned or self._is_own_generation(latest)):
            raise await self._fence(self.record, epoch)
        if latest is not None and latest.location in self.member_locations and not is_unowned:
            self.is_owner = True
        redundant: set[str] = set()
        if is_unowned or (is_new_term and not self.is_owner):
            # Earlier versions upload without creating generations.
            is_ahead, redundant = await self._coordinator.unknown_builds(only_recent=not is_unowned)
            if is_ahead:
                raise await self._fence(replace(self.record, is_behind=True), epoch)
        self._latest_generation = latest
        if is_unowned:
            # After a takeover, this log re-uploads local data that its predecessor had uploaded.
            inherited = dict.fromkeys(sorted(redundant) if latest else (), self._now_ns())
            await self._create_next_generation(
                {**self.disposable, **inherited}, epoch, is_first=True
            )
            self.is_owner = self.is_newly_acquired = True
        self._coordinator.require_leading(epoch)
        interval_s = _RECHECK_S if self.is_owner else _UNDECIDED_RECHECK_S
        self._checked_epoch, self._next_check_at_s = epoch, _now_s() + interval_s
        self._valid_check_number = self._started_checks_count
        self.set_fence("")
        return epoch

    def _is_last_check_current(self) -> bool:
        """Return whether the epoch and the owner record still agree with the last check."""
        record, latest = self.record, self._latest_generation
        return (
            self.is_owner
            and self._checked_epoch == self._coordinator.epoch
            and not record.is_behind
            and record.fork_id in self._prefix.path
            and latest is not None
            and self._is_own_generation(latest)
        )

    def _is_own_generation(self, latest: Generation | None) -> bool:
        assert latest is not None
        accepted = self.record.accepted
        if not latest.history:
            # Only the number of a corrupt generation is known.
            return latest.number in ([number for number, _ in accepted] or [0])
        return (latest.number, latest.writer) in accepted if accepted else not latest.writer

    async def _fence(self, record: OwnerRecord, epoch: int | None) -> Unavailable:
        if not self.fence_reason or record != self.record:
            # A deposed coordinator also sees unknown generations, but cannot commit.
            await self._commit_owner_record(record, epoch)
        self._checked_epoch, self._next_check_at_s = epoch, _now_s() + _RECHECK_S
        self.set_fence(
            self._fence_message(
                "the bucket is ahead of this cluster's state: it was started from an older copy of "
                "its data, or another cluster with the same identity uses the prefix"
            )
        )
        return Unavailable(self.fence_reason, retry_after_s=1)

    def _fence_message(self, cause: str) -> str:
        return (
            f"{cause}. Uploads and deletes under {self._prefix.path} are stopped. To keep "
            "this cluster's data and continue under a new prefix, run `sprawlctl tier fork`. To "
            "adopt the newer data in the bucket instead, stop every cluster that uses the prefix, "
            "run `sprawlctl tier restore --path NEW_DIR` and start a node on that directory"
        )

    async def _create_next_generation(
        self,
        disposable: dict[str, int],
        epoch: int | None,
        *,
        is_first: bool = False,
        new_days: Mapping[str, str] | None = None,
    ) -> None:
        # After a failure, the newest generation is unknown.
        check_number, self._valid_check_number = self._valid_check_number, 0
        latest, record = self._latest_generation, self.record
        number = 0 if latest is None else latest.number + 1
        # The first generation needs no record, so a new log stays empty and can join a cluster.
        writer = "" if is_first and not record.accepted else self._writer_id
        if writer:
            # An earlier coordinator's attempt at this number may still reach the bucket.
            accepted = {one for one in record.accepted if number - 1 <= one[0] <= number}
            accepted.add((number, writer))
            if latest is not None:
                accepted.add((latest.number, latest.writer))
            await self._commit_owner_record(
                replace(record, accepted=tuple(sorted(accepted))), epoch
            )
        days = {**(new_days or {}), **self.disposable_days}
        days = {name: day for name, day in days.items() if name in disposable}
        level = self._bucket_level.node_level()
        generation = Generation(
            number, self._history_id(), writer, self.location, disposable, days, level
        )
        await generations.create(self._prefix, generation)
        self._latest_generation, self._valid_check_number = generation, check_number

    async def _commit_owner_record(self, record: OwnerRecord, epoch: int | None) -> None:
        # An append that failed may still be committed, so its serial is never reused.
        self._last_record_serial = max(self._last_record_serial, self._owner_record.serial) + 1
        record = replace(record, serial=self._last_record_serial)
        await self._coordinator.commit_owner(msgspec.json.encode(record), epoch)
        await self.store_record_if_newer(record)

    async def _load_record(self) -> None:
        await self.store_record_if_newer(
            decode_owner(await asyncio.to_thread(self._log_store.state.get, OWNER_KEY))
        )

    async def _write_probe_object(self) -> None:
        await self._prefix.put(OWNER_LIVENESS_PROBE_KEY, self._writer_id.encode())
        self._has_probed = True

    async def _respond_to_probe(self) -> None:
        if (prober := await self._prefix.get(OWNER_LIVENESS_PROBE_KEY)) is None:
            return
        async with self._lock:
            epoch = await self._check_ownership()
            if prober != self._writer_id.encode():
                await self._create_next_generation(dict(self.disposable), epoch)
                _log.info("responded to an ownership probe under %s", self._prefix)
            await self._prefix.delete(OWNER_LIVENESS_PROBE_KEY)

    async def _require_bucket_connection(self) -> None:
        if why := await self._check_bucket_connection():
            raise Unavailable(why, retry_after_s=1)
        if self.is_locked_out:
            raise Unavailable(self.fence_reason, retry_after_s=1)


def _now_s() -> float:
    return asyncio.get_running_loop().time()
