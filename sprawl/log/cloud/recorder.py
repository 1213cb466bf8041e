"""What the log is told of the bucket, and what is removed there: the work of the home, or of a node alone.

In: builds that were put and read back, by this node or under a grant. Out: records of ``$sys.manifest`` and their states,
grants, lists of what has no name. Invariants: builds are recorded one after another, each for all of its slots; nothing counts as
recorded before a majority has it; nothing is granted, recorded or removed by who is not the home any more, and nothing is
removed that may still be recorded. Source: docs/design/cloud.md, Several nodes and Deletion.
"""

import asyncio
import hashlib
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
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
    CLOUD_ASK_TIMEOUT_S,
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
from sprawl.log.cloud.bucket import build_of
from sprawl.log.cloud.indexes import ALL_SLOTS, Indexes
from sprawl.log.cloud.interfaces import Disk, Engine, Others, Records, Stands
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
from sprawl.log.cloud.permits import Epochs, Grant, Grants, Sequences
from sprawl.log.cloud.prefix import Prefix
from sprawl.log.cloud.remote import RemoteStore
from sprawl.log.owner_record import OWNER_KEY
from sprawl.log.publisher_ids import expired_publisher_id_keys
from sprawl.log.store import LogStore

_log: Final = logging.getLogger("sprawl.log")
# Slots recorded in one turn of the loop.
_SLOTS_PER_TURN: Final = 32
# Seconds between two looks whether other nodes have what was appended.
_COMMITTED_S: Final = 0.01
# Seconds that slots may be without a leader before a move counts as failed, and between two tries.
_LED_AGAIN_S: Final = 5.0
_LOOK_AGAIN_S: Final = 0.1
# The slot whose manifest records name the build in recording.
_BUILD_SLOT: Final = 0


class _Dead(Struct, frozen=True):
    """What of the cloud can go: segments with their states, and before them what is over.

    Of that the manifest, topic id and partition of each range: in spans it may be a hundred times as much.
    """

    over: list[tuple[SegmentManifest, int, int]]
    segments: dict[str, list[bytes]]
    oldest_ns: int
    """Nothing that stays was appended before."""


class Recorder:
    """Of one node, whether it is the home or not: every leader appends what the home has it append.

    ``check_contact`` tells why the bucket cannot be reached, ``may_grant`` whether this node's own moves allow those of
    others; ``tell`` takes what the mover has to know.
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
        stands: Stands,
        others: Callable[[], Others | None],
        history: Callable[[], str],
        check_contact: Callable[[], Awaitable[str]],
        may_grant: Callable[[], bool],
        tell: Callable[[plan.Event], None],
    ) -> None:
        self._remote: Final = remote
        self.prefix: Final = Prefix(remote, prefix)
        """Below which the objects lie; a replica that waits learns it later."""
        self._engine: Final = engine
        self._disk: Final = disk
        self._store: Final = store
        self._catalogue: Final = catalogue
        self._indexes: Final = indexes
        self._now_ns: Final = now_ns
        self._stands: Final = stands
        self._others: Final = others
        self._may_grant: Final = may_grant
        self._tell: Final = tell
        # Whether what the home before was recording is recorded.
        self._has_finished = True
        # The hash of the subscriptions that this leadership has put last.
        self._subscriptions: bytes | None = None
        self.epoch: int | None = None if disk.is_replica else 0
        """The leadership; 0: nobody led before, None: this node is not the home."""
        self.grants: Final = Grants(self._uploads)
        self.recording: Final = asyncio.Lock()
        """Held while a move is recorded: it begins by whether others hold the log, and ends by that."""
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
        """This node is the home under an epoch above that of every leadership before; None: it is not."""
        self.epoch, self._has_finished, self._subscriptions = epoch, False, None
        self.grants.clear()
        self._inventory.invalidate()
        self._is_reconciled = False

    def require_leading(self, epoch: int | None) -> None:
        """Raises Unavailable unless this leadership goes on; nothing is appended between this and a wait."""
        if epoch is None or epoch != self.epoch:
            raise Unavailable("another node leads, or did meanwhile", retry_after_s=1)

    # --- Records. ---

    async def append(self, recorded: Sequence[tuple[int, Records]]) -> None:
        """Appends records to slots that this node leads, whoever moves; a majority has them on return.

        Raises Unavailable (``no_leader``) where another node leads a slot; some may be there then.
        """
        slots, end_lsn = [slot for slot, _ in recorded], 0
        epochs = {slot: epoch for slot, epoch, *_ in self._stands(slots)}
        for number, (slot, records) in enumerate(recorded, 1):
            end_lsn = self._engine.record_manifests(slot, records, self._now_ns())
            if number % _SLOTS_PER_TURN == 0:
                # Publishes go on between some of them.
                await asyncio.sleep(0)
        ends = {slot: end for slot, _, _, end, _, _ in self._stands(slots)}
        await self._disk.durable(end_lsn)
        while True:
            found = self._stands(slots)
            for slot, epoch, *_ in found:
                if epoch != epochs.get(slot):
                    # What another leader made void is settled, too.
                    raise Unavailable(
                        f"another node leads slot {slot}", code="no_leader", retry_after_s=1
                    )
            # The position alone does not tell: what waits for others may have been appended again behind it.
            is_settled = self._engine.settled_lsn() >= end_lsn
            if is_settled and all(committed >= ends[slot] for slot, *_, committed in found):
                return
            await asyncio.sleep(_COMMITTED_S)

    def ends(self) -> dict[int, int]:
        """The sequence behind what a majority has, by slot; of those that this node leads it is sure."""
        return {slot: committed for slot, *_, committed in self._stands()}

    async def _append(self, recorded: Sequence[tuple[int, Records]], epoch: int | None) -> None:
        """Has records appended by who leads their slots, while this node is the home; a majority has them on return."""
        until_s = asyncio.get_running_loop().time() + _LED_AGAIN_S
        while True:
            try:
                await self._append_now(recorded, epoch)
            except Unavailable as error:
                self.require_leading(epoch)
                if error.code != "no_leader" or asyncio.get_running_loop().time() >= until_s:
                    raise
                # A slot changes its leader. What was appended by now may be so again: twice is as once.
                await asyncio.sleep(_LOOK_AGAIN_S)
            else:
                return

    async def _append_now(self, recorded: Sequence[tuple[int, Records]], epoch: int | None) -> None:
        self.require_leading(epoch)
        others = self._others()
        ours: list[tuple[int, Records]] = []
        theirs: list[tuple[int, Records]] = []
        for one in recorded:
            is_elsewhere = others is not None and others.is_elsewhere(one[0])
            (theirs if is_elsewhere else ours).append(one)
        if ours:
            await self.append(ours)
            self.require_leading(epoch)
        if others is not None and theirs:
            await others.record(theirs)
            self.require_leading(epoch)

    async def name_build(self, name: str, epoch: int | None) -> None:
        """Has all nodes know which build is being recorded, or that none is."""
        await self._append([(_BUILD_SLOT, [(BUILD_KEY, name.encode())])], epoch)

    async def commit_owner(self, value: bytes, epoch: int | None) -> None:
        """Append the bucket owner record and wait until a majority has synced it."""
        await self._append([(_BUILD_SLOT, [(OWNER_KEY, value)])], epoch)

    async def publish_commits(self) -> None:
        """Update the generation and the inventory to match the log. The caller holds ``recording``."""
        self._is_reconciled = False
        keys = await asyncio.to_thread(self._catalogue.segment_keys)
        await self.ownership.acquire(unmark=await asyncio.to_thread(_names_of, keys))
        await self._inventory.update(keys)
        self._is_reconciled = True

    async def reconcile(self) -> None:
        """Publish commits that a crash, a failover or an earlier version left unpublished."""
        if not self._is_reconciled:
            await self.catch_up()
            async with self.recording:
                await self.publish_commits()

    async def record_slots(
        self,
        recorded: Sequence[tuple[int, list[Record]]],
        ends: Mapping[int, int],
        epoch: int | None,
    ) -> None:
        """Has manifest records appended by slot; ``ends`` are those of the windows that they cover."""
        waiting: list[tuple[int, list[Record]]] = []
        size = 0
        for slot, records in recorded:
            for batch in _batches(records):
                waiting.append((slot, batch))
                size += sum(len(key) + len(value) for key, value in batch)
                if size >= MANIFEST_BATCH_BYTES:
                    await self._settle(waiting, ends, epoch)
                    waiting, size = [], 0
        if waiting:
            await self._settle(waiting, ends, epoch)

    async def _settle(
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
        await asyncio.to_thread(self._take_in, recorded)

    def _take_in(self, recorded: list[tuple[int, list[Record]]]) -> None:
        for slot, records in recorded:
            self._catalogue.add(slot, records)

    # --- What an earlier home has left. ---

    async def catch_up(self) -> None:
        """Learn what earlier coordinators committed, and finish a build that they left open."""
        async with self._catching_up:
            epoch = self.epoch
            if not self._has_finished:
                await self._await_committed(epoch)
                await self._finish_build(epoch)
                self.require_leading(epoch)
                self._has_finished = True

    async def unknown_builds(self) -> tuple[bool, set[str]]:
        """Inspect the complete builds in the bucket that the log has not recorded.

        Return whether one reaches past the end of the log, and the names of the others.
        """
        keys = [info.key for info in await self.prefix.objects()]
        complete = {object_name(key) for key in keys if key.startswith(TOPICS_PREFIX)}
        unknown = complete - await asyncio.to_thread(self.names)
        redundant: set[str] = set()
        for key in keys:
            if (build := build_of(key)) is None or build[0] not in unknown:
                continue
            try:
                manifest = SegmentManifest(await self.prefix.get(key) or b"")
            except LogDamaged:
                continue
            lasts = {slot: last for slot, _, _, last in manifest.covers}
            end_lsn = await self._indexes.look(self._indexes.sealed_until, lasts)
            if end_lsn is None:
                return True, set()
            if end_lsn:
                redundant |= _names_of([manifest.key])
        return False, redundant

    async def _await_committed(self, epoch: int | None) -> None:
        """Returns once this node knows all that was recorded before it became the home, also where others lead."""
        others = self._others()
        ends = await others.ends() if others is not None else {}
        while any(committed < ends.get(slot, 0) for slot, *_, committed in self._stands()):
            self.require_leading(epoch)
            await asyncio.sleep(_COMMITTED_S)
        # What the log says of the cloud is learned from windows, also where nobody else leads.
        await self._disk.seal_until_now()

    async def _finish_build(self, epoch: int | None) -> None:
        """Records the rest of a build of which the leader before recorded a part, perhaps.

        Its objects are whole, and some slots may name them: were the others moved again, their messages
        would be in the bucket twice.
        """
        name = await asyncio.to_thread(self._catalogue.open_build)
        if not name:
            return
        objects = await self.prefix.objects()
        keys = [info.key for info in objects if (build_of(info.key) or ("", 0))[0] == name]
        if not (manifests := await self._manifests(keys)):
            raise LogDamaged(f"build {name} was being recorded, and its manifests are not there")
        await self.record_slots(*await self._indexes.look(self._unrecorded, manifests), epoch)
        await self.name_build("", epoch)

    async def _manifests(self, keys: Sequence[str]) -> list[SegmentManifest]:
        """The copies of the manifests among the objects of a build, in order; raises LogDamaged unless they are all or none."""
        manifests = [
            SegmentManifest(bytes(await self._remote.get(self.prefix.path + key)))
            for key in keys
            if build_of(key) is not None
        ]
        manifests.sort(key=lambda manifest: manifest.part)
        if manifests and len(manifests) != manifests[0].part[1]:
            raise LogDamaged(f"the manifests of the build of {manifests[0].key} are not all there")
        return manifests

    def _unrecorded(
        self, manifests: Sequence[SegmentManifest]
    ) -> tuple[list[tuple[int, list[Record]]], dict[int, int]]:
        """Records of the slots that do not know a build yet, and where the local windows end that have it."""
        covers = [one for one in manifests[0].covers if self._catalogue.cover(one[0]) < one[3]]
        known = {slot for slot, *_ in covers}
        records = slot_records(manifests[0].covers, manifests)
        ends = self._indexes.window_ends([(slot, last) for slot, _, _, last in covers])
        return (
            [(slot, of_slot) for slot, of_slot in records if slot in known],
            {slot: end_lsn for (slot, _), end_lsn in ends.items()},
        )

    # --- The moves of all nodes. ---

    async def grant(self, node_id: str, epochs: Epochs, lasts: Sequences) -> tuple[int, Sequences]:
        """Lets a node move slots that it leads up to some sequences, in the place of what it was granted before.

        Gives the number for the names of its objects, and up to where the cloud has these slots. What others have put
        of them for nothing is removed by then. Raises Unavailable unless this node is the home and knows all
        that was recorded, and what the store raises.
        """
        async with self.recording:
            epoch = self.epoch
            if epoch is None or not self._may_grant():
                raise Unavailable("no home is ready to record a move", retry_after_s=1)
            self.grants.revoke(node_id)
            await self._settle_grants(epoch)
            covers = dict(await asyncio.to_thread(self._catalogue.covers))
            self.require_leading(epoch)
            if (given := self.grants.give(node_id, epochs, lasts, epoch)) is None:
                raise Unavailable("a slot changes its leader", code="no_leader", retry_after_s=1)
        return given.number, {slot: covers[slot] for slot in epochs if slot in covers}

    async def announce(self, node_id: str, number: int, keys: Sequence[str]) -> bool:
        """Notes the objects that a node is about to put, so that they stay; False when its grant has ended."""
        if not self.grants.announce(node_id, number, tuple(keys)):
            return False
        await self.begin_upload(keys)
        # The grant may have ended while the bucket was being updated.
        return self.grants.announce(node_id, number, tuple(keys))

    async def begin_upload(self, keys: Iterable[str]) -> None:
        """Confirm ownership and record the intent to upload, the evidence for a later cleanup."""
        await self.ownership.acquire(mark={name for key in keys if (name := object_name(key))})

    async def commit(self, node_id: str, number: int) -> bool:
        """Records what a node has put and read back; False when its grant has ended, with records or without.

        When this raises, the home goes on with it by itself.
        """
        async with self.recording:
            if self.epoch is None or not self.grants.verify(node_id, number):
                return False
            await self._settle_grants(self.epoch)
        return True

    def _uploads(self, node_id: str) -> Epochs:
        others = self._others()
        return ALL_SLOTS if others is None else others.uploads(node_id)

    async def settle_left(self) -> None:
        """Ends the moves that nodes have left: records or removes what they put."""
        async with self.recording:
            await self._settle_grants(self.epoch)

    async def _settle_grants(self, epoch: int | None) -> None:
        """Records the builds that were verified, and removes those that never will be; under ``recording``."""
        self.grants.revoke_stale()
        for grant in self.grants.verified:
            await self._record_granted(grant, epoch)
            self.grants.end(grant)
            self._tell(plan.Tick())
        if litter := sorted(self.grants.litter):
            self._tell(plan.Littered())
            await self.ownership.acquire()
            # A copy of this cluster can be given the same names; only recorded intents are ours.
            ours = self.ownership.disposable
            await self.discard([key for key in litter if object_name(key) in ours], ())
            self.grants.litter.difference_update(litter)

    async def _record_granted(self, grant: Grant, epoch: int | None) -> None:
        """Records a build by the copies of its manifests, or the rest of it."""
        await self._have_sealed(grant.lasts, epoch)
        try:
            manifests = await self._manifests(grant.keys)
        except (ObjectNotFound, LogDamaged):
            # They were read back, and are not so any more: its node builds again.
            self.grants.doubt(grant)
            raise
        if manifests:
            await self.ownership.acquire()
            await self._put_subscriptions()
            grant.is_named = True
            await self.name_build(build_name(manifests[0].key), epoch)
            await self.record_slots(*await self._indexes.look(self._unrecorded, manifests), epoch)
            await self.name_build("", epoch)
        # The last of a slot may be in no segment: of a topic that is gone, or what nobody can read.
        covers = dict(await asyncio.to_thread(self._catalogue.covers))
        short = [(s, 0, 0, last) for s, last in grant.lasts.items() if covers.get(s, -1) < last]
        await self.record_slots(slot_records(short, []), dict.fromkeys(grant.lasts, 0), epoch)
        if manifests:
            await self.publish_commits()

    async def _have_sealed(self, lasts: Sequences, epoch: int | None) -> None:
        """Returns once windows here have what another node has moved: a piece says which window it is of."""
        if await self._indexes.look(self._indexes.sealed_until, lasts) is not None:
            return
        until_s = asyncio.get_running_loop().time() + CLOUD_ASK_TIMEOUT_S
        while any(committed <= lasts[slot] for slot, *_, committed in self._stands([*lasts])):
            self.require_leading(epoch)
            if asyncio.get_running_loop().time() >= until_s:
                raise Unavailable("the home lacks what was moved", retry_after_s=1)
            await asyncio.sleep(_COMMITTED_S)
        await self._disk.seal_until_now()

    async def _put_subscriptions(self) -> None:
        """Puts what subscriptions have settled, unless it is there: it has one name, so one node writes it."""
        known = await asyncio.to_thread(load_subscriptions, self._store)
        data = await asyncio.to_thread(packed_states, list(known.items()))
        digest, key = hashlib.sha256(data).digest(), self.prefix.path + SUBSCRIPTIONS_KEY
        if digest == self._subscriptions:
            return
        self._subscriptions = None
        await self._remote.put(key, data)
        if await self._remote.get(key, is_urgent=False) != data:
            raise ObjectDamaged(f"{SUBSCRIPTIONS_KEY} reads back different from what was put")
        self._subscriptions = digest

    # --- Clearing. ---

    async def cleared(self) -> plan.Listed:
        """Removes what is over, and lists the bucket; first ends what an earlier leader began."""
        epoch = self.epoch
        is_replica = self._disk.is_replica
        await self.catch_up()
        await self.ownership.check()
        async with self.recording:
            # A segment of which some slots are recorded would be judged by these.
            await self._settle_grants(epoch)
            await self._remove_dead(epoch)
        objects = await self.prefix.objects()
        async with self.recording:
            await self._settle_grants(epoch)
            if is_replica:
                # Nobody else led before the list was there: what has no name by now is of those before, or given up.
                await self.name_build("", epoch)
            # Whatever is listed was announced before.
            named = self.grants.names | await asyncio.to_thread(self.names)
            self.require_leading(epoch)
            aborted = await self._sweep(objects, named)
        return plan.Listed(aborted, frozenset(named), is_final=is_replica)

    async def _sweep(
        self, objects: Sequence[ObjectInfo], named: set[str]
    ) -> tuple[ObjectInfo, ...]:
        """Empty expired trash, and return the unreferenced objects that are known to be disposable."""
        disposable, now_ns = self.ownership.disposable, self._now_ns()
        unreferenced = {object_name(info.key) for info in objects} - named - {""}
        unknown = unreferenced - disposable.keys()
        if len(unknown) > self._unknown_count:
            _log.warning(
                "keeping objects under %s that this cluster has no record of (%d names, such as %s)",
                self.prefix,
                len(unknown),
                min(unknown),
            )
        self._unknown_count = len(unknown)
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

    async def _remove_dead(self, epoch: int | None) -> None:
        """Delete the segments that have had no readable record for the whole grace period."""
        found = await asyncio.to_thread(self._find_dead)
        for manifest, topic_id, partition in found.over:
            self._engine.pass_over_cold(manifest.spans(topic_id, partition))
            # Publishes go on between two ranges.
            await asyncio.sleep(0)
        if found.segments:
            # Where a partition ends may be told by its low offset alone from here on.
            await self._disk.write_lows()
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
            taken_back = [(slot, [(key, None) for key in keys]) for slot, keys in _by_slot(names)]
            await self._append(taken_back, epoch)
            await self._disk.put_states({}, names)
            await asyncio.to_thread(self._catalogue.remove, names, [key])
        await self.publish_commits()
        deleted: set[str] = set()
        for key in segments:
            keys = [manifest_key(key), key]
            if key.endswith("-0000.parquet") and build_name(key) in self.ownership.disposable:
                keys.append(topics_key(key))
            for one in keys:
                await self.prefix.delete(one)
            deleted.update(map(object_name, keys))
        await self.ownership.acquire(unmark=deleted)
        _log.info("deleted %d released segments after their grace period", len(segments))

    def _find_dead(self) -> "_Dead":
        """Looks at every range in the order of offsets; the first that lives keeps those after it."""
        now_ns = self._now_ns()
        names: dict[str, list[bytes]] = {}
        living: set[str] = set()
        oldest_ns = now_ns
        kept: set[tuple[int, int]] = set()
        over = []
        for name, manifest in self._catalogue.pieces():
            names.setdefault(manifest.key, []).append(name)
            for found in manifest.partitions:
                topic_id, partition, _, _, last, _, since_ns, _, _, expiry_ns = found
                place = (topic_id, partition)
                if not self._engine.is_needed(topic_id, partition, last + 1):
                    continue
                until_ns = self._engine.kept_until(since_ns, expiry_ns)
                if place not in kept and 0 < until_ns < now_ns:
                    over.append((manifest, topic_id, partition))
                    continue
                kept.add(place)
                living.add(manifest.key)
                oldest_ns = min(oldest_ns, manifest.oldest_ns)
        dead = {key: of for key, of in names.items() if key not in living}
        return _Dead(over, dead, oldest_ns)

    def names(self) -> frozenset[str]:
        """The segments and builds that manifests name; blocks."""
        return _names_of({manifest.key for _, manifest in self._catalogue.pieces()})

    async def discard(self, keys: Sequence[str], uploads: Sequence[Upload]) -> None:
        """Move the objects of aborted uploads to the trash, and abort multipart uploads."""
        for key in keys:
            await grace.move_to_trash(self.prefix, key)
        for upload in uploads:
            await self._remote.abort(upload)


def _names_of(segment_keys: Iterable[str]) -> frozenset[str]:
    """Return the names of these segments and of their builds."""
    names = set(map(segment_name, segment_keys))
    return frozenset(names | {name.partition("-")[0] for name in names})


def _batches(records: Sequence[Record]) -> list[list[Record]]:
    """Records cut into batches; the last one of all, a slot's cover, ends the last."""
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
    """Keys of records by the slot that they begin with; names are those of their states."""
    keys: dict[int, list[bytes]] = {}
    for name in names:
        key = name.removeprefix(COLD_STATE)
        keys.setdefault(int.from_bytes(key[:2], "big"), []).append(key)
    return list(keys.items())


def packed_states(states: Sequence[tuple[bytes, bytes]]) -> bytes:
    """Records of topics or subscriptions as an object has them."""
    return pack_values(bytes(value) for value in snapshot_pack(states))
