"""Commit uploads to ``$sys.manifest`` and delete obsolete objects from the bucket.

The coordinator or a standalone node does this work. Builds are committed one at a time, each for
all of its slots, and count only once a majority has the records. A deposed coordinator grants,
commits and deletes nothing. An object that may still be committed is never deleted.
"""

import asyncio
import hashlib
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Final

from msgspec import Struct

from sprawl._native import SegmentManifest, snapshot_pack
from sprawl.errors import (
    LogDamaged,
    ObjectDamaged,
    ObjectNotFound,
    Unavailable,
)
from sprawl.limits import (
    CLOUD_RPC_TIMEOUT_S,
    MANIFEST_BATCH_BYTES,
    STATES_PUT_MAX,
)
from sprawl.log.catalogue import (
    BUILD_KEY,
    COLD_STATE,
    Catalogue,
    Record,
    slot_records,
    states_of_records,
)
from sprawl.log.checkpoint import load_subscriptions
from sprawl.log.cloud import grace
from sprawl.log.cloud import mover as plan
from sprawl.log.cloud.bucket import parse_manifest_key
from sprawl.log.cloud.indexes import ALL_SLOTS, Indexes
from sprawl.log.cloud.interfaces import Disk, Engine, Peers, Records, ReplicaPositions
from sprawl.log.cloud.inventory import Inventory
from sprawl.log.cloud.layout import (
    SUBSCRIPTIONS_KEY,
    TOPICS_PREFIX,
    build_name,
    manifest_key,
    object_name,
    pack_values,
    segment_name,
    topics_key,
)
from sprawl.log.cloud.objects import ObjectInfo, Upload
from sprawl.log.cloud.ownership import Ownership
from sprawl.log.cloud.permits import Epochs, Permit, Permits, Sequences
from sprawl.log.cloud.prefix import Prefix
from sprawl.log.cloud.remote import RemoteStore
from sprawl.log.owner_record import OWNER_KEY
from sprawl.log.publisher_ids import expired_publisher_id_keys
from sprawl.log.revision_keys import original_key
from sprawl.log.store import LogStore

_log: Final = logging.getLogger("sprawl.log")
# Slots appended to before yielding to the event loop.
_SLOTS_PER_TURN: Final = 32
# Polling interval while waiting for records to commit.
_COMMIT_POLL_S: Final = 0.01
# How long a commit waits for leaderless slots, and its retry interval.
_LEADER_WAIT_S: Final = 5.0
_RETRY_INTERVAL_S: Final = 0.1
# The slot whose manifest records name the build being committed.
_BUILD_SLOT: Final = 0


class _Expired(Struct, frozen=True):
    """The uploaded data that retention no longer needs.

    ``ranges`` has (manifest, topic id, partition) for each expired range; expanded into offset
    spans, it could be 100 times larger. ``segments`` maps each segment without readable records to
    the keys of its local state entries.
    """

    ranges: list[tuple[SegmentManifest, int, int]]
    segments: dict[str, list[bytes]]
    oldest_ns: int
    """A lower bound on the append time of the remaining data."""


class Recorder:
    """Commits uploads to the log and cleans up the bucket, on the coordinator.

    On other nodes it appends the coordinator's manifest records to the slots that they lead.
    ``check_contact`` returns why the bucket is unreachable, or "". ``may_grant`` returns whether
    this node is ready to grant permits. ``notify`` passes an event to the mover.
    """

    def __init__(
        self,
        *,
        remote: RemoteStore,
        prefix: str,
        engine: Engine,
        disk: Disk,
        store: LogStore,
        catalogue: Catalogue,
        indexes: Indexes,
        now_ns: Callable[[], int],
        positions: ReplicaPositions,
        peers: Callable[[], Peers | None],
        history: Callable[[], str],
        check_contact: Callable[[], Awaitable[str]],
        may_grant: Callable[[], bool],
        notify: Callable[[plan.Event], None],
    ) -> None:
        self._remote: Final = remote
        self.prefix: Final = Prefix(remote, prefix)
        """The cluster's prefix, shared with the tier's other components."""
        self._engine: Final = engine
        self._disk: Final = disk
        self._store: Final = store
        self._catalogue: Final = catalogue
        self._indexes: Final = indexes
        self._now_ns: Final = now_ns
        self._positions: Final = positions
        self._peers: Final = peers
        self._may_grant: Final = may_grant
        self._notify: Final = notify
        # Whether the previous coordinator's open commit has been completed.
        self._is_caught_up = True
        # Hash of the subscription state last uploaded in this epoch.
        self._subscriptions_hash: bytes | None = None
        self.epoch: int | None = None if disk.is_replica else 0
        """The coordinator epoch: 0 for the log's first leader, None if not the coordinator."""
        self.permits: Final = Permits(self._uploads)
        self.commit_lock: Final = asyncio.Lock()
        """Held during a commit. The log must not become replicated while it is held."""
        self.ownership: Final = Ownership(
            prefix=self.prefix,
            coordinator=self,
            store=store,
            disk=disk,
            history=history,
            check_contact=check_contact,
            now_ns=now_ns,
        )
        self._inventory: Final = Inventory(self.prefix)
        self._catching_up: Final = asyncio.Lock()
        self._is_reconciled = False
        self._unknown_count = 0

    def lead(self, epoch: int | None) -> None:
        """Become the coordinator with an epoch above all previous ones, or step down with None."""
        self.epoch, self._is_caught_up, self._subscriptions_hash = epoch, False, None
        self.permits.clear()
        self._inventory.invalidate()
        self._is_reconciled = False

    def require_leading(self, epoch: int | None) -> None:
        """Raise Unavailable unless this node is still the coordinator of ``epoch``.

        The result is valid only until the next await.
        """
        if epoch is None or epoch != self.epoch:
            raise Unavailable(
                "this node is not the coordinator, or its epoch changed", retry_after_s=1
            )

    # --- Manifest records ---

    async def append(self, recorded: Sequence[tuple[int, Records]]) -> None:
        """Append manifest records to slots that this node leads, and wait until they commit.

        Raises Unavailable (``no_leader``) if another node leads one of the slots. Some records may
        have been appended by then.
        """
        slots, end_lsn = [slot for slot, _ in recorded], 0
        epochs = {slot: epoch for slot, epoch, *_ in self._positions(slots)}
        for number, (slot, records) in enumerate(recorded, 1):
            end_lsn = self._engine.record_manifests(slot, records, self._now_ns())
            if number % _SLOTS_PER_TURN == 0:
                # Let publishes run between groups of slots.
                await asyncio.sleep(0)
        ends = {slot: end for slot, _, _, end, _, _ in self._positions(slots)}
        await self._disk.durable(end_lsn)
        while True:
            found = self._positions(slots)
            for slot, epoch, *_ in found:
                if epoch != epochs.get(slot):
                    # Entries truncated by a new leader also count as settled, so check the epoch.
                    raise Unavailable(
                        f"another node leads slot {slot}", code="no_leader", retry_after_s=1
                    )
            # The LSN is not enough: uncommitted entries may have been re-appended after it.
            is_settled = self._engine.settled_lsn() >= end_lsn
            if is_settled and all(committed >= ends[slot] for slot, *_, committed in found):
                return
            await asyncio.sleep(_COMMIT_POLL_S)

    def ends(self) -> dict[int, int]:
        """Return each slot's committed end sequence. It is exact for slots that this node leads."""
        return {slot: committed for slot, *_, committed in self._positions()}

    async def _append(self, recorded: Sequence[tuple[int, Records]], epoch: int | None) -> None:
        """As the coordinator, commit records through their slots' leaders, retrying on failover."""
        until_s = asyncio.get_running_loop().time() + _LEADER_WAIT_S
        while True:
            try:
                await self._append_now(recorded, epoch)
            except Unavailable as error:
                self.require_leading(epoch)
                if error.code != "no_leader" or asyncio.get_running_loop().time() >= until_s:
                    raise
                # A leader change is in progress. Retrying may append some manifest records twice,
                # which is safe because they are idempotent.
                await asyncio.sleep(_RETRY_INTERVAL_S)
            else:
                return

    async def _append_now(self, recorded: Sequence[tuple[int, Records]], epoch: int | None) -> None:
        self.require_leading(epoch)
        peers = self._peers()
        ours: list[tuple[int, Records]] = []
        theirs: list[tuple[int, Records]] = []
        for one in recorded:
            is_remote = peers is not None and peers.is_remote(one[0])
            (theirs if is_remote else ours).append(one)
        if ours:
            await self.append(ours)
            self.require_leading(epoch)
        if peers is not None and theirs:
            await peers.record(theirs)
            self.require_leading(epoch)

    async def set_open_build(self, name: str, epoch: int | None) -> None:
        """Replicate the name of the upload being committed, or "" when there is none.

        The next coordinator uses it to finish an interrupted commit. Raises Unavailable unless this
        node is the coordinator in ``epoch``.
        """
        await self._append([(_BUILD_SLOT, [(BUILD_KEY, name.encode())])], epoch)

    async def commit_owner(self, value: bytes, epoch: int | None) -> None:
        """Append the bucket owner record and wait until a majority has synced it."""
        await self._append([(_BUILD_SLOT, [(OWNER_KEY, value)])], epoch)

    async def publish_commits(self) -> None:
        """List committed segments in the bucket's inventory and exempt them from cleanup.

        The caller holds ``commit_lock``.
        """
        self._is_reconciled = False
        keys = await asyncio.to_thread(self._catalogue.segment_keys)
        await self.ownership.acquire(unmark=await asyncio.to_thread(_names_of, keys))
        await self._inventory.update(keys)
        self._is_reconciled = True

    async def reconcile(self) -> None:
        """Update the bucket's segment inventory if a crash, failover or upgrade left it stale."""
        if not self._is_reconciled:
            await self.catch_up()
            async with self.commit_lock:
                await self.publish_commits()

    async def commit_records(
        self,
        recorded: Sequence[tuple[int, list[Record]]],
        ends: Mapping[int, int],
        epoch: int | None,
    ) -> None:
        """Commit each slot's manifest records, and add them to the local segment catalogue.

        ``ends`` maps each slot to the end LSN of the log window that its records describe. Raises
        Unavailable unless this node remains the coordinator in ``epoch``.
        """
        waiting: list[tuple[int, list[Record]]] = []
        size = 0
        for slot, records in recorded:
            for batch in _batches(records):
                waiting.append((slot, batch))
                size += sum(len(key) + len(value) for key, value in batch)
                if size >= MANIFEST_BATCH_BYTES:
                    await self._commit_batch(waiting, ends, epoch)
                    waiting, size = [], 0
        if waiting:
            await self._commit_batch(waiting, ends, epoch)

    async def _commit_batch(
        self,
        recorded: list[tuple[int, list[Record]]],
        ends: Mapping[int, int],
        epoch: int | None,
    ) -> None:
        await self._append(recorded, epoch)
        states: dict[bytes, bytes] = {}
        for slot, records in recorded:
            states |= states_of_records(records, ends[slot])
        names = list(states)
        for at in range(0, len(names), STATES_PUT_MAX):
            await self._disk.put_states({n: states[n] for n in names[at : at + STATES_PUT_MAX]})
        await asyncio.to_thread(self._add_to_catalogue, recorded)

    async def replace_records(
        self,
        recorded: Sequence[tuple[int, list[Record]]],
        ends: Mapping[int, int],
        epoch: int | None,
    ) -> None:
        """Commit records like ``commit_records``, but those of each slot atomically."""
        for slot, records in recorded:
            await self._commit_batch([(slot, records)], ends, epoch)

    @asynccontextmanager
    async def exclusive(self, epoch: int | None) -> AsyncIterator[None]:
        """Finish open commits and block new ones. Raises Unavailable unless leading in ``epoch``."""
        self.require_leading(epoch)
        await self.catch_up()
        async with self.commit_lock:
            await self._resolve_permits_locked(epoch)
            self.require_leading(epoch)
            yield

    def _add_to_catalogue(self, recorded: list[tuple[int, list[Record]]]) -> None:
        for slot, records in recorded:
            self._catalogue.add(slot, records)

    # --- Recovery after a coordinator change ---

    async def catch_up(self) -> None:
        """Apply what earlier coordinators committed, and finish any partly committed upload."""
        async with self._catching_up:
            epoch = self.epoch
            if not self._is_caught_up:
                await self._await_committed(epoch)
                await self._finish_build(epoch)
                self.require_leading(epoch)
                self._is_caught_up = True

    async def unknown_builds(self) -> tuple[bool, set[str]]:
        """Inspect the complete uploads in the bucket that the log has not recorded.

        Return whether one reaches past the end of the log and, if none does, the object names of
        those whose data this log has yet to upload.
        """
        keys = [info.key for info in await self.prefix.objects()]
        complete = {object_name(key) for key in keys if key.startswith(TOPICS_PREFIX)}
        unknown = complete - await asyncio.to_thread(self.names)
        redundant: set[str] = set()
        for key in keys:
            if (build := parse_manifest_key(key)) is None or build[0] not in unknown:
                continue
            try:
                manifest = SegmentManifest(await self.prefix.get(key) or b"")
            except LogDamaged:
                continue
            lasts = {slot: last for slot, _, _, last in manifest.covers}
            end_lsn = await self._indexes.query(self._indexes.sealed_until, lasts)
            if end_lsn is None:
                return True, set()
            if end_lsn:
                redundant |= _names_of([manifest.key])
        return False, redundant

    async def _await_committed(self, epoch: int | None) -> None:
        """Wait until this node has applied everything that earlier coordinators committed."""
        peers = self._peers()
        ends = await peers.ends() if peers is not None else {}
        while any(committed < ends.get(slot, 0) for slot, *_, committed in self._positions()):
            self.require_leading(epoch)
            await asyncio.sleep(_COMMIT_POLL_S)
        # Manifest records are applied when a window is sealed, even if this node leads all slots.
        await self._disk.seal_until_now()

    async def _finish_build(self, epoch: int | None) -> None:
        """Finish an upload that the previous coordinator had begun to commit.

        Its objects are complete, and some slots may already reference them. Uploading the other
        slots again would duplicate their messages in the bucket.
        """
        name = await asyncio.to_thread(self._catalogue.open_build)
        if not name:
            return
        objects = await self.prefix.objects()
        keys = [
            info.key for info in objects if (parse_manifest_key(info.key) or ("", 0))[0] == name
        ]
        if not (manifests := await self._manifests(keys)):
            raise LogDamaged(f"cannot finish committing build {name}: its manifests are missing")
        await self.commit_records(
            *await self._indexes.query(self._uncommitted_records, manifests), epoch
        )
        await self.set_open_build("", epoch)

    async def _manifests(self, keys: Sequence[str]) -> list[SegmentManifest]:
        """Download the manifests among ``keys``, in order. Raises LogDamaged if incomplete."""
        manifests = [
            SegmentManifest(bytes(await self._remote.get(self.prefix.path + key)))
            for key in keys
            if parse_manifest_key(key) is not None
        ]
        manifests.sort(key=lambda manifest: manifest.part)
        if manifests and len(manifests) != manifests[0].part[1]:
            raise LogDamaged(f"some manifests are missing from the build of {manifests[0].key}")
        return manifests

    def _uncommitted_records(
        self, manifests: Sequence[SegmentManifest]
    ) -> tuple[list[tuple[int, list[Record]]], dict[int, int]]:
        """Return an upload's manifest records for the slots that have not committed it yet.

        Also return, by slot, the end LSN of the local log window with the last uploaded entry.
        """
        covers = [one for one in manifests[0].covers if self._catalogue.cover(one[0]) < one[3]]
        known = {slot for slot, *_ in covers}
        records = slot_records(manifests[0].covers, manifests)
        ends = self._indexes.window_ends([(slot, last) for slot, _, _, last in covers])
        return (
            [(slot, of_slot) for slot, of_slot in records if slot in known],
            {slot: end_lsn for (slot, _), end_lsn in ends.items()},
        )

    # --- Upload permits ---

    async def grant_permit(
        self, node_id: str, epochs: Epochs, lasts: Sequences
    ) -> tuple[int, Sequences]:
        """Issue an upload permit to a node, replacing its previous one.

        ``epochs`` has each slot's leader epoch, and ``lasts`` the last sequence to upload. Return
        the permit number, which makes the object names unique, and the last sequence already
        uploaded for each slot that has one.

        Objects of revoked permits are removed first. Raises Unavailable during a leader change, or
        unless this node is the coordinator and has caught up. Store errors propagate.
        """
        async with self.commit_lock:
            epoch = self.epoch
            if epoch is None or not self._may_grant():
                raise Unavailable("no coordinator is ready to commit an upload", retry_after_s=1)
            self.permits.revoke(node_id)
            await self._resolve_permits_locked(epoch)
            covers = dict(await asyncio.to_thread(self._catalogue.covers))
            self.require_leading(epoch)
            if (permit := self.permits.issue(node_id, epochs, lasts, epoch)) is None:
                raise Unavailable(
                    "a leader change is in progress", code="no_leader", retry_after_s=1
                )
        return permit.number, {slot: covers[slot] for slot in epochs if slot in covers}

    async def announce(self, node_id: str, number: int, keys: Sequence[str]) -> bool:
        """Protect the objects that a node will upload under permit ``number`` from cleanup.

        Return False if the permit was revoked.
        """
        if not self.permits.announce(node_id, number, tuple(keys)):
            return False
        await self.begin_upload(keys)
        # The permit may have been revoked while the bucket was being updated.
        return self.permits.announce(node_id, number, tuple(keys))

    async def begin_upload(self, keys: Iterable[str]) -> None:
        """Confirm bucket ownership and record ``keys``, so an aborted upload can be removed."""
        await self.ownership.acquire(mark={name for key in keys if (name := object_name(key))})

    async def commit(self, node_id: str, number: int) -> bool:
        """Commit the objects that a node has uploaded and verified under permit ``number``.

        Return False if the permit is no longer active, whether revoked or already committed. If
        this raises, the coordinator retries the commit in the background.
        """
        async with self.commit_lock:
            if self.epoch is None or not self.permits.verify(node_id, number):
                return False
            await self._resolve_permits_locked(self.epoch)
        return True

    def _uploads(self, node_id: str) -> Epochs:
        peers = self._peers()
        return ALL_SLOTS if peers is None else peers.uploads(node_id)

    async def resolve_permits(self) -> None:
        """Commit verified uploads, and trash the objects of those whose permit was revoked."""
        async with self.commit_lock:
            await self._resolve_permits_locked(self.epoch)

    async def _resolve_permits_locked(self, epoch: int | None) -> None:
        """Commit verified uploads and trash aborted ones. The caller holds ``commit_lock``."""
        self.permits.revoke_stale()
        for permit in self.permits.verified:
            await self._commit_permit(permit, epoch)
            self.permits.end(permit)
            self._notify(plan.Tick())
        if orphaned_keys := sorted(self.permits.orphaned_keys):
            self._notify(plan.OrphansRemoved())
            await self.ownership.acquire()
            # A copy of this cluster can be given the same names; only recorded intents are ours.
            ours = self.ownership.disposable
            await self.discard([key for key in orphaned_keys if object_name(key) in ours], ())
            self.permits.orphaned_keys.difference_update(orphaned_keys)

    async def _commit_permit(self, permit: Permit, epoch: int | None) -> None:
        """Commit a verified upload, or its remaining slots, using the manifests in the bucket."""
        await self._wait_until_sealed(permit.lasts, epoch)
        try:
            manifests = await self._manifests(permit.keys)
        except (ObjectNotFound, LogDamaged):
            # The manifests changed after verification, so the uploader must rebuild.
            self.permits.invalidate(permit)
            raise
        if manifests:
            await self.ownership.acquire()
            await self._put_subscriptions()
            permit.is_committing = True
            await self.set_open_build(build_name(manifests[0].key), epoch)
            await self.commit_records(
                *await self._indexes.query(self._uncommitted_records, manifests), epoch
            )
            await self.set_open_build("", epoch)
        # A slot's last entries may be in no segment, if their topic is deleted or they are corrupt.
        covers = dict(await asyncio.to_thread(self._catalogue.covers))
        short = [(s, 0, 0, last) for s, last in permit.lasts.items() if covers.get(s, -1) < last]
        await self.commit_records(slot_records(short, []), dict.fromkeys(permit.lasts, 0), epoch)
        if manifests:
            await self.publish_commits()

    async def _wait_until_sealed(self, lasts: Sequences, epoch: int | None) -> None:
        """Wait until each slot's sequence in ``lasts`` is in a sealed window of the local log.

        Manifest state refers to that window. Raises Unavailable if replication takes too long.
        """
        if await self._indexes.query(self._indexes.sealed_until, lasts) is not None:
            return
        until_s = asyncio.get_running_loop().time() + CLOUD_RPC_TIMEOUT_S
        while any(committed <= lasts[slot] for slot, *_, committed in self._positions([*lasts])):
            self.require_leading(epoch)
            if asyncio.get_running_loop().time() >= until_s:
                raise Unavailable(
                    "the coordinator has not replicated the uploaded entries yet", retry_after_s=1
                )
            await asyncio.sleep(_COMMIT_POLL_S)
        await self._disk.seal_until_now()

    async def _put_subscriptions(self) -> None:
        """Upload subscription progress if it changed. Only the coordinator writes this object."""
        known = await asyncio.to_thread(load_subscriptions, self._store)
        data = await asyncio.to_thread(pack_states, list(known.items()))
        digest, key = hashlib.sha256(data).digest(), self.prefix.path + SUBSCRIPTIONS_KEY
        if digest == self._subscriptions_hash:
            return
        self._subscriptions_hash = None
        await self._remote.put(key, data)
        if await self._remote.get(key, is_urgent=False) != data:
            raise ObjectDamaged(f"{SUBSCRIPTIONS_KEY} differs from what was uploaded")
        self._subscriptions_hash = digest

    # --- Cleanup ---

    async def clean_up(self) -> plan.Listed:
        """Finish open commits, delete expired segments, and list the objects of aborted uploads."""
        epoch = self.epoch
        is_replica = self._disk.is_replica
        await self.catch_up()
        await self.ownership.check()
        async with self.commit_lock:
            # Finish commits first, or a partly committed segment could appear fully expired.
            await self._resolve_permits_locked(epoch)
            await self._delete_expired(epoch)
        objects = await self.prefix.objects()
        async with self.commit_lock:
            await self._resolve_permits_locked(epoch)
            if is_replica:
                # This commit proves that no newer coordinator existed during the listing, so
                # unreferenced objects come from earlier coordinators or abandoned uploads.
                await self.set_open_build("", epoch)
            # Uploads are announced first, so active permits name all of their listed objects.
            named = self.permits.names | await asyncio.to_thread(self.names)
            self.require_leading(epoch)
            aborted = await self._sweep(objects, named)
        return plan.Listed(aborted, frozenset(named), is_final=is_replica)

    async def _sweep(
        self, objects: Sequence[ObjectInfo], named: set[str]
    ) -> tuple[ObjectInfo, ...]:
        """Empty expired trash, and return the objects that this cluster left unreferenced.

        ``named`` has the object names still in use. Objects of unknown origin are only logged.
        """
        disposable, now_ns = self.ownership.disposable, self._now_ns()
        unreferenced = {object_name(info.key) for info in objects} - named - {""}
        unknown = unreferenced - disposable.keys()
        # Compaction cleans up the other revisions of a referenced segment itself.
        originals = set(map(original_key, named)) if unknown else set()
        foreign = {name for name in unknown if original_key(name) not in originals}
        if len(foreign) > self._unknown_count:
            _log.warning(
                "keeping objects under %s that this cluster has no record of (%d names, such as %s)",
                self.prefix,
                len(foreign),
                min(foreign),
            )
        self._unknown_count = len(foreign)
        # An intent outlives its objects, because a deposed leader's upload can arrive late.
        gone = disposable.keys() - unreferenced - named
        expired = {name for name in gone if grace.has_expired(disposable[name], now_ns)}
        trash = grace.expired_trash(objects, now_ns)
        if self.ownership.is_owner and (expired or trash):
            await self.ownership.acquire(unmark=expired)
            for key in trash:
                await self.prefix.delete(key)
        aborted = unreferenced - unknown
        return tuple(info for info in objects if object_name(info.key) in aborted)

    async def _delete_expired(self, epoch: int | None) -> None:
        """Delete the segments that have had no readable record for the whole grace period."""
        found = await asyncio.to_thread(self._find_expired)
        for manifest, topic_id, partition in found.ranges:
            self._engine.skip_cold_ranges(manifest.spans(topic_id, partition))
            # Let publishes run between ranges.
            await asyncio.sleep(0)
        if found.segments:
            # After the deletion, the log start offset may be the only record of a partition's end.
            await self._disk.save_start_offsets()
        due = await grace.due_segments(self._store, self._disk, found.segments, self._now_ns())
        # A copy never takes the prefix over just to delete: the original may only be stopped.
        if due and self.ownership.is_owner:
            await self._delete_released({key: found.segments[key] for key in due}, epoch)
        if names := await asyncio.to_thread(
            expired_publisher_id_keys, self._store, found.oldest_ns
        ):
            await self._disk.put_states({}, names)

    async def _delete_released(
        self, segments: Mapping[str, list[bytes]], epoch: int | None
    ) -> None:
        """Remove segments from the log, then from the inventory, then from the bucket."""
        # With this evidence the janitor finishes the job after a crash.
        await self.ownership.acquire(mark=_names_of(segments))
        self._is_reconciled = False
        for key, names in segments.items():
            tombstones = [(slot, [(key, None) for key in keys]) for slot, keys in _by_slot(names)]
            await self._append(tombstones, epoch)
            await self._disk.put_states({}, names)
            await asyncio.to_thread(self._catalogue.remove, names, [key])
        await self.publish_commits()
        deleted: set[str] = set()
        for key in segments:
            keys = [manifest_key(key), key]
            if (
                original_key(key).endswith("-0000.parquet")
                and build_name(key) in self.ownership.disposable
            ):
                keys.append(topics_key(key))
            for one in keys:
                await self.prefix.delete(one)
            deleted.update(map(object_name, keys))
        await self.ownership.acquire(unmark=deleted)
        _log.info("deleted %d released segments after their grace period", len(segments))

    def _find_expired(self) -> "_Expired":
        """Find expired ranges and segments. A live range retains later ones in its partition."""
        now_ns = self._now_ns()
        names: dict[str, list[bytes]] = {}
        live: set[str] = set()
        oldest_ns = now_ns
        kept: set[tuple[int, int]] = set()
        ranges = []
        for name, manifest in self._catalogue.pieces():
            names.setdefault(manifest.key, []).append(name)
            for found in manifest.partitions:
                topic_id, partition, _, _, last, _, since_ns, _, _, expiry_ns = found
                place = (topic_id, partition)
                if not self._engine.is_needed(topic_id, partition, last + 1):
                    continue
                until_ns = self._engine.kept_until(since_ns, expiry_ns)
                if place not in kept and 0 < until_ns < now_ns:
                    ranges.append((manifest, topic_id, partition))
                    continue
                kept.add(place)
                live.add(manifest.key)
                oldest_ns = min(oldest_ns, manifest.oldest_ns)
        dead = {key: of for key, of in names.items() if key not in live}
        return _Expired(ranges, dead, oldest_ns)

    def names(self) -> frozenset[str]:
        """Return the names (see ``object_name``) of all objects the log references. Blocks."""
        return _names_of({manifest.key for _, manifest in self._catalogue.pieces()})

    async def discard(self, keys: Sequence[str], uploads: Sequence[Upload]) -> None:
        """Move the objects of aborted uploads to the trash, and abort multipart uploads."""
        for key in keys:
            await grace.move_to_trash(self.prefix, key)
        for upload in uploads:
            await self._remote.abort(upload)


def _names_of(segment_keys: Iterable[str]) -> frozenset[str]:
    """Return the names (see ``object_name``) of these segments and of their topics objects."""
    names = set(map(segment_name, segment_keys))
    return frozenset(names | {name.partition("-")[0] for name in names})


def _batches(records: Sequence[Record]) -> list[list[Record]]:
    """Split a slot's manifest records into batches of bounded size.

    Order is preserved, so the record of the last uploaded sequence commits last.
    """
    batches: list[list[Record]] = [[]]
    size = 0
    for record in records:
        if size >= MANIFEST_BATCH_BYTES:
            batches.append([])
            size = 0
        batches[-1].append(record)
        size += len(record[0]) + len(record[1])
    return batches


def _by_slot(names: Sequence[bytes]) -> list[tuple[int, list[bytes]]]:
    """Convert state keys to manifest record keys, grouped by slot."""
    keys: dict[int, list[bytes]] = {}
    for name in names:
        key = name.removeprefix(COLD_STATE)
        keys.setdefault(int.from_bytes(key[:2], "big"), []).append(key)
    return list(keys.items())


def pack_states(states: Sequence[tuple[bytes, bytes]]) -> bytes:
    """Encode topic or subscription records as the body of an object."""
    return pack_values(bytes(value) for value in snapshot_pack(states))
