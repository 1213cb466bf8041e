"""Connect to the bucket and verify that its prefix belongs to this log.

Nothing is created, written or deleted under a prefix that has another log's history id. A restored
or re-bootstrapped log may take the prefix over from its predecessor, unless the bucket contains
data that the log lacks.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from sprawl._native import SegmentManifest
from sprawl.cloud.commit.recorder import Recorder
from sprawl.cloud.connection.binding import BucketBinding
from sprawl.cloud.connection.marker_recovery import recover_marker
from sprawl.cloud.fencing.history import (
    ForeignPrefix,
    missing_history_error,
    put_history,
    read_history,
    replace_marker,
    require_history,
    split_identity,
)
from sprawl.cloud.plan.health import Health
from sprawl.cloud.plan.interfaces import LocalLog, Peers
from sprawl.cloud.plan.planner import UploadPlanner
from sprawl.cloud.plan.scheduler import POLL_INTERVAL_S
from sprawl.cloud.store.bucket_reader import parse_manifest_key
from sprawl.cloud.store.layout import (
    MANIFESTS_PREFIX,
    TOPICS_PREFIX,
    build_name,
    cluster_prefix,
    first_part,
    is_merge_record_key,
    object_name,
)
from sprawl.cloud.store.merge_record import decode_merge_record
from sprawl.errors import (
    LogDamaged,
    ObjectArchived,
    ObjectNotFound,
    SprawlError,
    StartError,
    StoreRefused,
    Unavailable,
)
from sprawl.limits import CLOUD_OPEN_TIMEOUT_S
from sprawl.log.catalogue.bucket_identity import (
    CLUSTER_STATE,
    HISTORY_STATE,
    TAKEOVER_STATE,
    SplitPositions,
    new_history,
    takeover_state,
)
from sprawl.log.catalogue.manifest_records import original_key
from sprawl.system.clock import rfc3339
from sprawl.util.concurrency import map_concurrently

_log: Final = logging.getLogger("sprawl.log")
_SUPERSEDED_MESSAGE: Final = (
    "another cluster has taken over {prefix}, so uploads and deletes are stopped. Export the "
    "messages that were not uploaded with `sprawlctl sub` or `sprawlctl backup create`. To continue "
    "with this cluster under a new prefix, run `sprawlctl tier fork`"
)


class BucketSession:
    """The log's identity in the bucket (cluster id and history id) and the connection state.

    ``may_acquire`` returns whether to acquire an unused prefix. It returns False while the node may
    still discard its log to join a cluster.
    """

    def __init__(
        self,
        log: LocalLog,
        *,
        cluster_id: str,
        binding: BucketBinding,
        recorder: Recorder,
        planner: UploadPlanner,
        health: Health,
        peers: Callable[[], Peers | None],
        may_acquire: Callable[[], bool],
    ) -> None:
        self._object_store: Final = recorder.prefix.remote
        self._catalogue: Final = log.catalogue
        self._disk: Final = log.disk
        self.binding: Final = binding
        self.recorder: Final = recorder
        self._ownership: Final = recorder.ownership
        self._prefix: Final = recorder.prefix
        self._planner: Final = planner
        self.health: Final = health
        self._replica_positions: Final = log.positions
        self._peers: Final = peers
        self._may_acquire_prefix: Final = may_acquire
        self.cluster_id = cluster_id
        self.history = log.catalogue.history()
        # For a pending takeover: the previous history id, and where each slot ended locally.
        self._predecessor_history_id, self._slot_ends_at_takeover = log.catalogue.pending_takeover()
        # Builds in the bucket that contain nothing that this log lacks.
        self._checked_builds: set[str] = set()
        self._must_acquire_prefix = False
        self._stored_fork_id = ""
        self._first_attempt_done: Final = asyncio.Event()
        self.may_start_fenced = False
        """Whether a prefix with another log's marker fences the tier, instead of stopping the node."""
        self.is_connected = False
        self.has_acquired = False
        """Whether the log had acquired the prefix at the last successful connection check."""

    @property
    def is_takeover_pending(self) -> bool:
        """Whether this restored or re-bootstrapped log has yet to take over the bucket prefix."""
        return bool(self._predecessor_history_id)

    def is_bound(self) -> bool:
        """Return whether the last check reached the bucket and found it marked as this log's."""
        is_foreign = self._predecessor_history_id or self._ownership.is_locked_out
        return self.is_connected and self.has_acquired and not is_foreign

    async def open(self) -> None:
        """Make the first connection attempt, for at most ``CLOUD_OPEN_TIMEOUT_S``.

        An unreachable store only degrades the tier. Raises StoreRefused for rejected credentials
        or names, and StartError if the prefix belongs to another log or lacks this log's objects.
        """
        try:
            async with asyncio.timeout(CLOUD_OPEN_TIMEOUT_S):
                await self._connect()
        except StoreRefused, StartError:
            raise
        except (SprawlError, TimeoutError) as error:
            self.health.fail(
                error.detail if isinstance(error, SprawlError) else "request timed out"
            )
        finally:
            self._first_attempt_done.set()

    async def check_writable(self) -> str:
        """Return why the bucket cannot be written to now, or "" if it can."""
        return await self.check_connection() or self._ownership.fence_reason

    async def check_connection(self) -> str:
        """Return why the bucket cannot be used now, or "" if it can.

        Waits for ``open`` to finish. While disconnected, returns the last error without sending a
        request; the upload loop reconnects.
        """
        await self._first_attempt_done.wait()
        if not self.is_connected:
            # Without an error, ``open`` raised or was cancelled. Both stop the node.
            return self.health.error or "the node is shutting down"
        return await self.reconnect()

    async def reconnect(self) -> str:
        """Probe the bucket, even while disconnected. Return the error, or "" on success."""
        try:
            await self._connect()
        except SprawlError as error:
            self.is_connected = False
            self.health.fail(error.detail)
            return error.detail
        return ""

    async def acquire_prefix(self) -> str:
        """Mark an unused bucket prefix as this log's, even if ``may_acquire`` returns False.

        Return why the bucket cannot be written to, or "" on success.
        """
        self._must_acquire_prefix = True
        return await self.check_writable()

    async def read_history(self, cluster_id: str) -> str:
        """Wait for ``open``, then return the id of the log owning a cluster's prefix, or ""."""
        await self._first_attempt_done.wait()
        try:
            return await read_history(self._object_store, cluster_prefix(cluster_id))
        except ObjectNotFound:
            return ""

    def refresh_health(self) -> None:
        """Set the tier's health from the last upload step. A connection error takes precedence."""
        if not self.is_connected:
            return
        if self._planner.error:
            self.health.fail(self._planner.error)
        else:
            self.health.recover()

    def set_cluster_id(self, cluster_id: str) -> None:
        """Direct all further reads and writes to the prefix of ``cluster_id``."""
        self.cluster_id, self._prefix.path = cluster_id, cluster_prefix(cluster_id)

    async def adopt(self, identity: str) -> None:
        """Give an empty log the bucket identity of the cluster that it joins."""
        cluster_id, history = split_identity(identity)
        states = {CLUSTER_STATE: bytes.fromhex(cluster_id), HISTORY_STATE: bytes.fromhex(history)}
        await self._disk.put_states(states, [TAKEOVER_STATE])
        self.set_cluster_id(cluster_id)
        self.history, self._predecessor_history_id, self._slot_ends_at_takeover = history, "", {}
        self._ownership.forget_previous_prefix()
        self._ownership.is_owner = False

    async def persist_fork_id(self, fork_id: str) -> None:
        """Replace the log's stored cluster id, if any, with the one chosen by ``tier fork``."""
        if fork_id != self._stored_fork_id:
            if await asyncio.to_thread(self._catalogue.cluster_id):
                await self._disk.put_states({CLUSTER_STATE: bytes.fromhex(fork_id)})
            self._stored_fork_id = fork_id

    async def wait_for_binding(self) -> None:
        """Wait until all replicas have agreed on one bucket. The tier is degraded until then."""
        while self.binding.is_waiting:
            try:
                await self.binding.require_consensus()
                await self._activate_binding()
            except SprawlError as error:
                self.health.fail(error.detail)
                await asyncio.sleep(POLL_INTERVAL_S)

    async def begin_takeover(self) -> None:
        """Give the log a new history id, which takes over the prefix once the node has a cluster.

        This locks out former replicas, which could return and delete objects unknown to them.
        Raises StartError if they uploaded data that this log lacks. If the store is unreachable,
        that check runs on reconnect.
        """
        if self._ownership.is_locked_out:
            return
        if self.binding.is_waiting:
            if not self.binding.identity:
                # The former peers may still bind to a history id that this node wrote.
                await self._disk.put_states({HISTORY_STATE: new_history()})
                return
            # The former peers may have uploaded already, and this log may reference their objects.
            await self._activate_binding()
            await self.reconnect()
        if self._predecessor_history_id:
            return
        ends = {
            one.slot: (one.last_epoch, one.end - 1)
            for one in self._replica_positions()
            if one.end > 0
        }
        if not await self.check_writable():
            try:
                await self._require_bucket_not_ahead(ends)
            except StartError:
                raise
            except SprawlError as error:
                self.health.fail(error.detail)
        previous, history = self.history, new_history()
        await self._disk.put_states({HISTORY_STATE: history, **takeover_state(previous, ends)})
        self.history, self._predecessor_history_id, self._slot_ends_at_takeover = (
            history.hex(),
            previous,
            ends,
        )

    async def _activate_binding(self) -> None:
        """Adopt the cluster id and history id of the bucket that the replicas agreed on."""
        # ``begin_takeover`` may run concurrently, and its new history id must not be overwritten.
        async with self.recorder.commit_lock:
            if self.binding.is_waiting:
                await self.binding.activate()
                cluster_id, self.history = split_identity(self.binding.identity)
                self.set_cluster_id(cluster_id)
                self._predecessor_history_id, self._slot_ends_at_takeover = "", {}
                _log.info(
                    "all nodes have enabled the cloud tier with the same bucket; starting uploads"
                )

    async def _connect(self) -> None:
        """Verify that the prefix belongs to this log.

        Only an unreplicated log without segments acquires a prefix, and only on first contact.
        """
        if self.binding.is_waiting:
            raise Unavailable("waiting for the other nodes", retry_after_s=1)
        if self._object_store.is_read_only:
            await self._object_store.prepare(may_create=False)
            self.is_connected = True
            return
        # These can change during the awaits below. The next call sees the new values.
        cluster_id, history, predecessor = (
            self.cluster_id,
            self.history,
            self._predecessor_history_id,
        )
        is_used = self.has_acquired or self._catalogue.segments_count > 0
        # A replica must not write its history id to a second bucket, which it would then mistake
        # for the cluster's. The id of a takeover is new, so no bucket has it yet.
        expects_marker = is_used or (self._disk.is_replica and not predecessor)
        acquires = (
            is_used
            or self._disk.is_replica
            or self._must_acquire_prefix
            or self._may_acquire_prefix()
        )
        level = self.recorder.bucket_level.node_level()
        try:
            await self._object_store.prepare(may_create=not expects_marker)
            if acquires and (
                expects_marker
                or not await put_history(self._object_store, cluster_id, history, level=level)
                or predecessor
            ):
                await self._verify_or_recover_marker(history, predecessor)
        except ObjectNotFound:
            error = missing_history_error(self._object_store.place, self._prefix.path)
            if is_used:
                raise error from None
            if expects_marker:
                # The log references no objects, so the node can keep serving.
                raise Unavailable(error.detail, retry_after_s=1) from None
            raise
        self.is_connected, self.has_acquired = True, acquires
        self.refresh_health()

    async def _verify_or_recover_marker(self, history: str, predecessor: str) -> None:
        try:
            await self._verify_history(history, predecessor)
        except ObjectNotFound, ObjectArchived:
            may_write = not self._ownership.fence_reason
            is_ours = await recover_marker(
                self._prefix,
                self._catalogue,
                history=history,
                predecessor=predecessor,
                level=self.recorder.bucket_level.node_level(),
                may_write=may_write,
            )
            # Another node may have written the marker meanwhile.
            if may_write or not is_ours:
                await self._verify_history(history, predecessor)

    async def _verify_history(self, history: str, predecessor: str) -> None:
        """Check that the bucket's marker has this log's id, ``history``.

        If it has ``predecessor``, the id of the log that this one replaces, try to take over first.
        The takeover waits until the node has a cluster. A node that discovers the original cluster
        still running exits without having changed the bucket.
        """
        store, path = self._object_store, self._prefix.path
        if predecessor and await read_history(store, path) == predecessor:
            if self._ownership.fence_reason:
                return
            try:
                await self._require_bucket_not_ahead(self._slot_ends_at_takeover)
            except StartError as error:
                if not self._slot_ends_at_takeover:
                    raise
                # The store was unreachable at bootstrap, and the cluster has accepted writes since.
                raise Unavailable(error.detail, retry_after_s=1) from error
            try:
                self._peers()
            except Unavailable:
                return
            if not await self._ownership.is_vacant():
                return
            level = self.recorder.bucket_level.node_level()
            await replace_marker(store, path, predecessor, history=history, level=level)
        try:
            await require_history(store, self._prefix.path, history)
        except ForeignPrefix:
            if not self.may_start_fenced:
                raise
            if path == self._prefix.path:
                self._ownership.lock_out(_SUPERSEDED_MESSAGE.format(prefix=path))
            return
        if predecessor:
            await self._disk.put_states({}, [TAKEOVER_STATE])
            self._predecessor_history_id = ""

    async def _require_bucket_not_ahead(self, ends: SplitPositions) -> None:
        """Raise StartError if the bucket has data that this log lacks and a takeover would orphan.

        ``ends`` has each slot's last local (epoch, sequence). It is empty for a restored log, which
        references each upload for all of its slots or for none. Incomplete uploads are ignored.
        """
        if not ends:
            self._checked_builds |= await asyncio.to_thread(self._catalogue.build_names)
        complete = {object_name(info.key) for info in await self._prefix.objects(TOPICS_PREFIX)}
        if not (unchecked := complete - self._checked_builds - {""}):
            return
        keys_by_build: dict[str, dict[str, str]] = {}
        for info in await self._prefix.objects(MANIFESTS_PREFIX):
            if not is_merge_record_key(key := info.key):
                if build := parse_manifest_key(key):
                    keys_by_build.setdefault(build[0], {})[original_key(key)] = key
            elif not ends and (encoded := await self._prefix.get(key)):
                # A restore takes either the inputs or the outputs, which have the same messages.
                record = decode_merge_record(key, encoded)
                if record.build in self._checked_builds:
                    unchecked -= record.input_builds
        await map_concurrently(
            lambda name: self._check_build(name, [*keys_by_build[name].values()], ends),
            sorted(unchecked & keys_by_build.keys()),
        )

    async def _check_build(self, name: str, manifest_keys: list[str], ends: SplitPositions) -> None:
        # The restore of a release before 0.5.0 misses both the inputs and the outputs of a merge that
        # commits while it lists the bucket. The watermarks of later uploads do not show that.
        is_missed_merge = not ends and first_part(name) > 0
        for key in manifest_keys if is_missed_merge else manifest_keys[-1:]:
            try:
                manifest = SegmentManifest(
                    bytes(await self._object_store.get(self._prefix.path + key))
                )
            except LogDamaged:
                # Treat it as missing: the restore reported it, and the operator chose to skip it.
                continue
            is_ahead = await asyncio.to_thread(self._is_upload_ahead_of_log, manifest, ends)
            if (is_ahead or (is_missed_merge and manifest.records)) and any(
                info.size_bytes == manifest.size for info in await self._prefix.page(manifest.key)
            ):
                place = self._object_store.place
                raise StartError(
                    f"bucket {place.bucket} at {place.url} has messages or acknowledgements that "
                    f"are not in this log (newest: {rfc3339(manifest.newest_ns)}); rebuild the "
                    "data directory from the bucket with sprawlctl tier restore"
                )
        self._checked_builds.add(name)

    def _is_upload_ahead_of_log(self, manifest: SegmentManifest, ends: SplitPositions) -> bool:
        """Return whether an upload has entries beyond the local log and its recorded uploads.

        ``ends`` has each slot's last local (epoch, sequence).
        """
        if first_part(build_name(manifest.key)):
            # The log cannot upload a merged build again: it has dropped the earlier inputs.
            ends = {}
        return any(
            last > self._catalogue.watermark(slot) and (epoch, last) > ends.get(slot, (0, 0))
            for slot, epoch, _, last in manifest.covers
        )
