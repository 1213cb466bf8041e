"""Grant upload permits and commit uploads through the leaders of their slots.

The coordinator or a standalone node does this work. Naming a build in slot 0 commits it; it stays
open until each of its slots has the manifest records. A deposed coordinator grants and commits
nothing.
"""

import asyncio
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import asynccontextmanager
from itertools import chain
from typing import Final

from sprawl._native import SegmentManifest
from sprawl.cloud.commit import grace_periods
from sprawl.cloud.commit.inventory import Inventory
from sprawl.cloud.commit.slot_leaders import LEADER_WAIT_S, RETRY_INTERVAL_S, SlotLeaders
from sprawl.cloud.commit.slot_requests import Append, GetCovers, ListSegments, LocateUpload
from sprawl.cloud.commit.slot_service import SlotService
from sprawl.cloud.commit.subscriptions_object import SubscriptionsObject
from sprawl.cloud.fencing.history import BucketLevel
from sprawl.cloud.fencing.ownership import Ownership
from sprawl.cloud.plan import planner as plan
from sprawl.cloud.plan.interfaces import LocalLog, Peers
from sprawl.cloud.plan.permits import Epochs, Permit, Permits, Sequences
from sprawl.cloud.plan.window_queries import ALL_SLOTS
from sprawl.cloud.store.bucket_reader import parse_manifest_key
from sprawl.cloud.store.layout import (
    DATA_PREFIX,
    MANIFESTS_PREFIX,
    TOPICS_PREFIX,
    build_name,
    days_by_name,
    first_part,
    object_day,
    object_name,
    segment_name,
)
from sprawl.cloud.store.objects import Upload
from sprawl.cloud.store.prefix import Prefix
from sprawl.common.model import COORDINATOR_SLOT
from sprawl.errors import (
    LogDamaged,
    ObjectNotFound,
    Unavailable,
)
from sprawl.limits import (
    MANIFEST_BATCH_BYTES,
)
from sprawl.log.catalogue.manifest_records import (
    BUILD_KEY,
    OWNER_KEY,
    Record,
    slot_records,
)
from sprawl.log.catalogue.updates import overwriting_updates
from sprawl.rpc.leaders import call_leaders, no_leader_error

_RECENT_DAYS_COUNT: Final = 2


class Recorder:
    """Commits uploads to the log, on the coordinator.

    ``check_contact`` returns why the bucket is unreachable, or "". ``may_grant`` returns whether
    this node is ready to grant permits. ``notify`` passes an event to the planner.
    """

    def __init__(
        self,
        log: LocalLog,
        *,
        prefix: Prefix,
        service: SlotService,
        peers: Callable[[], Peers | None],
        history: Callable[[], str],
        bucket_level: BucketLevel,
        check_contact: Callable[[], Awaitable[str]],
        may_grant: Callable[[], bool],
        notify: Callable[[plan.Event], None],
    ) -> None:
        self._object_store: Final = prefix.remote
        self.prefix: Final = prefix
        """The cluster's prefix, shared with the tier's other components."""
        self._manifest_log: Final = service.log
        self.leaders: Final = SlotLeaders(service, log.disk, peers, self.require_leading)
        self._disk: Final = log.disk
        self._catalogue: Final = log.catalogue
        self._peers: Final = peers
        self._may_grant_permits: Final = may_grant
        self._notify_planner: Final = notify
        # Whether the open builds of earlier coordinators have been loaded.
        self._is_caught_up = True
        # The records that slots have yet to commit, by build name.
        self._open_builds: dict[str, dict[int, list[Record]]] = {}
        self.bucket_level: Final = bucket_level
        self.subscriptions_object: Final = SubscriptionsObject(prefix, self.leaders, bucket_level)
        self.commits_count = 0
        self.epoch: int | None = None if log.disk.is_replica else 0
        """The coordinator epoch: 0 for the log's first leader, None if not the coordinator."""
        self.permits: Final = Permits(self._slots_uploaded_by)
        self.commit_lock: Final = asyncio.Lock()
        """Held during a commit. The log must not become replicated while it is held."""
        self.ownership: Final = Ownership(
            prefix=self.prefix,
            coordinator=self,
            store=log.store,
            disk=log.disk,
            history=history,
            bucket_level=bucket_level,
            check_contact=check_contact,
            now_ns=log.now_ns,
        )
        self.inventory = Inventory(self.prefix, self.leaders)
        self.finish_merges: Callable[[int | None], Awaitable[None]] | None = None
        self._maintenance_lock: Final = asyncio.Lock()
        self._catch_up_lock: Final = asyncio.Lock()
        self._has_checked_inventory = False

    def lead(self, epoch: int | None) -> None:
        """Become the coordinator with an epoch above all previous ones, or step down with None."""
        self.epoch, self._is_caught_up = epoch, False
        self._open_builds = {}
        self._manifest_log.invalidate([COORDINATOR_SLOT])
        self.permits.clear()
        self.inventory = Inventory(self.prefix, self.leaders)
        self._has_checked_inventory = False

    def require_leading(self, epoch: int | None) -> None:
        """Raise Unavailable unless this node is still the coordinator of ``epoch``.

        The result is valid only until the next await.
        """
        if epoch is None or epoch != self.epoch:
            raise Unavailable(
                "this node is not the coordinator, or its epoch changed", retry_after_s=1
            )

    @property
    def has_open_builds(self) -> bool:
        """Whether a committed build is still missing from some of its slots."""
        return bool(self._open_builds)

    @asynccontextmanager
    async def exclusive(self, epoch: int | None) -> AsyncIterator[None]:
        """Finish and block all changes of segments. Raises Unavailable unless leading in ``epoch``."""
        async with self.maintenance(epoch), self.commits_paused(epoch):
            yield

    @asynccontextmanager
    async def maintenance(self, epoch: int | None) -> AsyncIterator[None]:
        """Finish interrupted merges, and block merges, revisions and deletions, but not uploads."""
        self.require_leading(epoch)
        await self.catch_up()
        async with self._maintenance_lock:
            self.require_leading(epoch)
            if self.finish_merges is not None and not self.ownership.fence_reason:
                await self.finish_merges(epoch)
            yield

    @asynccontextmanager
    async def commits_paused(self, epoch: int | None) -> AsyncIterator[None]:
        """Finish the open commits of uploads and block new ones. The caller is in ``maintenance``."""
        async with self.commit_lock:
            await self._resolve_permits_locked(epoch)
            await self.finish_builds(epoch)
            yield

    # --- Records of slot 0 ---

    async def set_open_build(self, names: str, epoch: int | None) -> None:
        """Replicate the space-separated names of the open builds, for the next coordinator.

        Raises Unavailable unless this node is the coordinator in ``epoch``.
        """
        await self._append((BUILD_KEY, names.encode()), epoch)

    async def confirm_leadership(self, epoch: int | None) -> None:
        """Raise Unavailable if a later coordinator existed before this call."""
        if self._disk.is_replica:
            async with self.commit_lock:
                await self.set_open_build(" ".join(self._open_builds), epoch)
        self.require_leading(epoch)

    async def commit_owner(self, value: bytes, epoch: int | None) -> None:
        """Append the bucket owner record and wait until a majority has synced it."""
        await self._append((OWNER_KEY, value), epoch)

    async def _append(self, record: Record, epoch: int | None) -> None:
        async def attempt() -> None:
            self.require_leading(epoch)
            await self._manifest_log.append([(COORDINATOR_SLOT, [record])])

        # The slot's epoch also changes with its replica set.
        await call_leaders(attempt, LEADER_WAIT_S, RETRY_INTERVAL_S)
        self.require_leading(epoch)

    # --- The list of segments ---

    async def recent_days(self) -> list[str]:
        """Return the last days in which this node's slots have segments, in ascending order."""
        return sorted(await asyncio.to_thread(self._catalogue.days))[-_RECENT_DAYS_COUNT:]

    async def register_committed_segments(self, keys: Collection[str]) -> None:
        """Exempt newly committed segments from cleanup, and list them in the bucket's inventory.

        The caller holds ``commit_lock``. ``reconcile`` finishes what needs other slots' leaders.
        """
        self.commits_count += 1
        self.inventory.add(keys)
        days = set(map(object_day, keys))
        if self._disk.is_replica and not self.inventory.is_cached(days):
            await self.ownership.acquire(unmark=object_names_of(keys))
        else:
            await self.update_inventory(days, self.epoch)

    async def update_inventory(self, days: Collection[str], epoch: int | None) -> None:
        """List exactly the committed segments of ``days`` in the bucket. Needs ``commit_lock``."""
        inventory = self.inventory
        lists = {day: [*(await inventory.newest(day, epoch)).values()] for day in sorted(days)}
        names = await asyncio.to_thread(object_names_of, chain(*lists.values()))
        await self.ownership.acquire(unmark=names)
        for day, keys in lists.items():
            self.require_leading(epoch)
            await inventory.store(day, keys)

    async def reconcile(self) -> None:
        """Update the bucket's segment inventory if a crash, failover or upgrade left it stale."""
        epoch, inventory = self.epoch, self.inventory
        if self._has_checked_inventory and not inventory.stale_days:
            return
        await self.require_all_leaders(epoch)
        if not self._has_checked_inventory:
            await self.ownership.acquire()
            inventory.stale_days.update(await self._find_stale_days(epoch))
            self._has_checked_inventory = inventory is self.inventory
        for day in sorted(inventory.stale_days):
            async with self.exclusive(epoch):
                if day in inventory.stale_days:
                    await self.update_inventory([day], epoch)

    async def _find_stale_days(self, epoch: int | None) -> set[str]:
        """Return the days whose inventory an earlier coordinator may have left outdated."""
        stored = set(await self.inventory.stored_days())
        days = self.ownership.unfinished_days(await self.recent_days())
        if days is None or not stored:
            return stored.union(map(object_day, await self.inventory.referenced(None, epoch)))
        return set(await asyncio.to_thread(self._catalogue.days)).difference(stored).union(days)

    async def require_all_leaders(self, epoch: int | None) -> None:
        """Raise SlotsUnavailable unless all slots respond. Commits continue during the wait."""
        await self.leaders.require(GetCovers(), epoch)

    # --- Manifest records ---

    async def commit_standalone(
        self, recorded: Sequence[tuple[int, list[Record]]], end_lsn: int, epoch: int | None
    ) -> None:
        """Commit an upload of the unreplicated log's window that ends at ``end_lsn``.

        Existing records are overwritten, because a retry reuses the names of its objects.
        """
        for batch in _split_into_batches(recorded):
            self.require_leading(epoch)
            records = (record for of_slot in batch.values() for record in of_slot)
            await self._manifest_log.commit(
                list(batch.items()), overwriting_updates(records, end_lsn)
            )

    async def commit_builds(
        self, builds: Mapping[str, Mapping[int, list[Record]]], epoch: int | None
    ) -> None:
        """Commit builds of a replicated log, given in log order. The caller holds ``commit_lock``.

        Slots that are unavailable get their records later, and no permit until then.
        """
        await self.set_open_build(" ".join({**self._open_builds, **builds}), epoch)
        self._open_builds |= {name: dict(records) for name, records in builds.items()}
        await self._advance_builds(epoch)

    async def commit_records(
        self, recorded: Sequence[tuple[int, list[Record]]], epoch: int | None, *, waits: bool
    ) -> set[int]:
        """Have each slot's leader commit its records in order. Return the unavailable slots."""
        failed: set[int] = set()
        for batch in _split_into_batches(recorded):
            slots = batch.keys() - failed
            report = await self.leaders.collect(Append(batch), epoch, slots, waits=waits)
            failed |= slots.difference(report.slots)
        return failed

    async def finish_builds(self, epoch: int | None, slots: Collection[int] = ALL_SLOTS) -> None:
        """Commit the open builds in ``slots``, or raise SlotsUnavailable. Needs ``commit_lock``."""

        def waiting() -> list[int]:
            return [slot for left in self._open_builds.values() for slot in left if slot in slots]

        if waiting():
            await self._advance_builds(epoch, waits=True)
        self.require_leading(epoch)
        if waiting():
            raise self.leaders.unavailable(waiting())

    async def _advance_builds(self, epoch: int | None, *, waits: bool = False) -> None:
        builds = self._open_builds
        # A slot that lacks a build gets no later one, because its watermark would skip the first.
        behind: set[int] = set()
        for name, left in list(builds.items()):
            ready = [(slot, records) for slot, records in left.items() if slot not in behind]
            behind |= await self.commit_records(ready, epoch, waits=waits)
            builds[name] = {slot: records for slot, records in left.items() if slot in behind}
        if finished := [name for name, left in builds.items() if not left]:
            await self.set_open_build(" ".join(one for one in builds if builds[one]), epoch)
            for name in finished:
                del builds[name]

    # --- Recovery after a coordinator change ---

    async def catch_up(self) -> None:
        """Apply what earlier coordinators committed in slot 0, and load their open builds."""
        async with self._catch_up_lock:
            epoch = self.epoch
            if not self._is_caught_up:
                await self.leaders.require(GetCovers(), epoch, [COORDINATOR_SLOT])
                names = (await asyncio.to_thread(self._catalogue.open_build)).split()
                try:
                    builds = await self._load_builds(names, only_recent=True)
                except LogDamaged:
                    builds = await self._load_builds(names, only_recent=False)
                self.require_leading(epoch)
                self._open_builds, self._is_caught_up = builds, True

    async def _list_keys(self, under: str, *, only_recent: bool) -> list[str]:
        days = await self.recent_days() if only_recent else []
        after = f"{under}day={days[0]}/" if days else ""
        return [info.key for info in await self.prefix.objects(under, after=after)]

    async def _load_builds(
        self, names: Sequence[str], *, only_recent: bool
    ) -> dict[str, dict[int, list[Record]]]:
        keys = await self._list_keys(MANIFESTS_PREFIX, only_recent=only_recent) if names else []
        return {name: await self._load_build(name, keys) for name in names}

    async def _load_build(self, name: str, keys: Sequence[str]) -> dict[int, list[Record]]:
        ours = [key for key in keys if (parse_manifest_key(key) or ("", 0))[0] == name]
        if not (manifests := await self._download_manifests(ours)):
            raise LogDamaged(f"cannot finish committing build {name}: its manifests are missing")
        return dict(await asyncio.to_thread(slot_records, manifests[0].covers, manifests))

    async def unknown_builds(self, *, only_recent: bool) -> tuple[bool, set[str]]:
        """Inspect the complete uploads in the bucket that the log has not recorded.

        Return whether one reaches past the end of the log and, if none does, the object names of
        those whose data this log has yet to upload.
        """
        epoch = self.epoch
        topics = await self._list_keys(TOPICS_PREFIX, only_recent=only_recent)
        unknown = set(map(object_name, topics)) - self._open_builds.keys()
        if not only_recent:
            unknown -= await asyncio.to_thread(self._catalogue.build_names)
        days = {object_day(key) for key in topics} if unknown else ()
        for prefix in {f"{DATA_PREFIX}day={day}" if only_recent else "" for day in days}:
            report = await self.leaders.collect(ListSegments(prefix), epoch)
            unknown -= object_names_of(report.segments)
        keys = await self._list_keys(MANIFESTS_PREFIX, only_recent=only_recent) if unknown else []
        redundant: set[str] = set()
        for key in keys:
            if (build := parse_manifest_key(key)) is None or build[0] not in unknown:
                continue
            try:
                manifest = SegmentManifest(await self.prefix.get_or_empty(key) or b"")
            except LogDamaged:
                continue
            lasts = {slot: last for slot, _, _, last in manifest.covers}
            report = await self.leaders.require(LocateUpload(lasts), epoch, lasts)
            # A merged build also has the only copy of earlier uploads, so it is never redundant.
            if report.ahead or (report.pending and first_part(build[0])):
                return True, set()
            if report.pending:
                redundant |= object_names_of([manifest.key])
        return False, redundant

    async def _download_manifests(self, keys: Sequence[str]) -> list[SegmentManifest]:
        """Download the manifests among ``keys``, in order. Raises LogDamaged if incomplete."""
        manifests = [
            SegmentManifest(bytes(await self._object_store.get(self.prefix.path + key)))
            for key in keys
            if parse_manifest_key(key) is not None
        ]
        manifests.sort(key=lambda manifest: manifest.part)
        if manifests and len(manifests) != manifests[0].part[1]:
            raise LogDamaged(f"some manifests are missing from the build of {manifests[0].key}")
        return manifests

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
            if epoch is None or not (self._is_caught_up and self._may_grant_permits()):
                raise Unavailable("no coordinator is ready to commit an upload", retry_after_s=1)
            self.permits.revoke(node_id)
            await self._resolve_permits_locked(epoch)
            await self.finish_builds(epoch, epochs)
            covers = (await self.leaders.require(GetCovers(), epoch, epochs)).covers
            if (permit := self.permits.issue(node_id, epochs, lasts, epoch)) is None:
                raise no_leader_error("a leader change is in progress")
        return permit.number, covers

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
        await self.ownership.acquire(mark=days_by_name(keys))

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

    def _slots_uploaded_by(self, node_id: str) -> Epochs:
        peers = self._peers()
        return ALL_SLOTS if peers is None else peers.uploads(node_id)

    async def resolve_permits(self) -> None:
        """Commit verified uploads, and trash the objects of those whose permit was revoked."""
        async with self.commit_lock:
            await self._resolve_permits_locked(self.epoch)
            await self._advance_builds(self.epoch)

    async def _resolve_permits_locked(self, epoch: int | None) -> None:
        """Commit verified uploads and trash aborted ones. The caller holds ``commit_lock``."""
        self.permits.revoke_stale()
        for permit in self.permits.verified:
            await self._commit_permit(permit, epoch)
            self.permits.end(permit)
            self._notify_planner(plan.Tick())
        if orphaned_keys := sorted(self.permits.orphaned_keys):
            self._notify_planner(plan.OrphansRemoved())
            await self.ownership.acquire()
            # A copy of this cluster can be given the same names; only recorded intents are ours.
            ours = self.ownership.disposable
            await self.discard([key for key in orphaned_keys if object_name(key) in ours], ())
            self.permits.orphaned_keys.difference_update(orphaned_keys)

    async def _commit_permit(self, permit: Permit, epoch: int | None) -> None:
        """Commit a verified upload, or its remaining slots, using the manifests in the bucket."""
        keys_by_build: dict[str, list[str]] = {}
        for key in permit.keys:
            if (build := parse_manifest_key(key)) is not None:
                keys_by_build.setdefault(build[0], []).append(key)
        try:
            downloaded = await asyncio.gather(
                *map(self._download_manifests, keys_by_build.values())
            )
        except ObjectNotFound, LogDamaged:
            # The manifests changed after verification, so the uploader must rebuild.
            self.permits.invalidate(permit)
            raise
        builds: dict[str, dict[int, list[Record]]] = {}
        built: dict[int, int] = {}
        records: dict[int, list[Record]] = {}
        for manifests in downloaded:
            covers = manifests[0].covers
            records = dict(await asyncio.to_thread(slot_records, covers, manifests))
            builds[build_name(manifests[0].key)] = records
            built |= {slot: last for slot, _, _, last in covers}
        # A slot's last entries may be in no segment, if their topic is deleted or they are corrupt.
        # Their watermark is committed with the last build.
        short = [(s, 0, 0, last) for s, last in permit.lasts.items() if built.get(s, -1) < last]
        for slot, watermark in slot_records(short, []):
            records[slot] = records.get(slot, [])[:-1] + watermark
        if not builds:
            if failed := await self.commit_records(list(records.items()), epoch, waits=True):
                self.permits.end(permit)
                raise self.leaders.unavailable(failed)
            return
        await self.ownership.acquire()
        await self.subscriptions_object.update(epoch)
        permit.is_committing = True
        await self.commit_builds(builds, epoch)
        await self.register_committed_segments([one.key for one in chain(*downloaded)])

    async def discard(self, keys: Sequence[str], uploads: Sequence[Upload]) -> None:
        """Move the objects of aborted uploads to the trash, and abort multipart uploads."""
        for key in keys:
            await grace_periods.move_to_trash(self.prefix, key)
        for upload in uploads:
            await self._object_store.abort(upload)


def object_names_of(segment_keys: Iterable[str]) -> frozenset[str]:
    """Return the names (see ``object_name``) of these segments and of their topics objects."""
    names = set(map(segment_name, segment_keys))
    return frozenset(names | {name.partition("-")[0] for name in names})


def _split_into_batches(
    recorded: Sequence[tuple[int, list[Record]]],
) -> Iterator[dict[int, list[Record]]]:
    """Split records into batches of bounded size. A slot's watermark stays after its parts."""
    batch: dict[int, list[Record]] = {}
    size = 0
    for slot, records in recorded:
        for key, value in records:
            batch.setdefault(slot, []).append((key, value))
            size += len(key) + len(value)
            if size >= MANIFEST_BATCH_BYTES:
                yield batch
                batch, size = {}, 0
    if batch:
        yield batch
