"""The cloud tier of a running node: performs what the mover plans.

In: sealed windows that memory has let go of, requests to move, a worker process. Out: segments in
the bucket, records of ``$sys.manifest`` in the log, windows that are gone from the disk. Invariants:
one step at a time, each reported to the mover; a window's local bytes go after its objects were read
back and its records are durable; nothing here blocks the loop; a store that cannot be reached stops
no publish and no start; nothing is made, put or removed in a bucket that is not this log's; where
several nodes hold the log, each uploads the slots that it leads, under a grant of the home (``recorder.py``);
where they began without a cloud tier, nothing moves before all have it (``pledge.py``). Source: docs/design/cloud.md.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from operator import itemgetter
from typing import Final, TypeVar

import msgspec

from sprawl._native import SegmentManifest, sift_envelopes
from sprawl.clock import SECOND_NS, rfc3339
from sprawl.errors import (
    LogDamaged,
    ObjectNotFound,
    SprawlError,
    StartError,
    StoreRefused,
    Unavailable,
)
from sprawl.limits import (
    CLOUD_ALONE_ASK_S,
    CLOUD_BUILD_TIMEOUT_S,
    CLOUD_HURRIED_WINDOWS_MAX,
    CLOUD_LEARN_S,
    CLOUD_OBJECT_BYTES_PER_S,
    CLOUD_OBJECT_TIMEOUT_S,
    CLOUD_OPEN_TIMEOUT_S,
    COVERED_KEPT_S,
)
from sprawl.log.catalogue import (
    CLUSTER_STATE,
    HISTORY_STATE,
    TAKEOVER_STATE,
    Catalogue,
    Held,
    Place,
    Record,
    new_history,
    slot_records,
    takeover_state,
)
from sprawl.log.checkpoint import load_subscriptions
from sprawl.log.cloud import mover as plan
from sprawl.log.cloud.bucket import build_of
from sprawl.log.cloud.cold import ColdReads, Run
from sprawl.log.cloud.contact import claim_parts, history_of, lost, put_history, require_history
from sprawl.log.cloud.covered import CoveredWindows
from sprawl.log.cloud.fencing import Fencing
from sprawl.log.cloud.grants import Epochs, Sequences
from sprawl.log.cloud.indexes import ALL_SLOTS, OWN_IDS_MAX, Indexes
from sprawl.log.cloud.layout import (
    SUBSCRIPTIONS_KEY,
    TOPICS_PREFIX,
    build_name,
    cluster_prefix,
)
from sprawl.log.cloud.metadata import METADATA_KEY
from sprawl.log.cloud.metadata_writer import MetadataWriter
from sprawl.log.cloud.mover import BuiltObject, LocalWindow, Mover
from sprawl.log.cloud.objects import Upload
from sprawl.log.cloud.parts import Disk, Engine, Others, Stands
from sprawl.log.cloud.place import StorePlace
from sprawl.log.cloud.pledge import Pledge
from sprawl.log.cloud.recorder import Recorder, packed_states
from sprawl.log.cloud.relief import Relief
from sprawl.log.cloud.remote import RemoteStore
from sprawl.log.cloud.sights import Sight
from sprawl.log.reads import ColdWant, Parts, Want
from sprawl.log.recovery import damaged_ranges
from sprawl.log.stats import CloudStats
from sprawl.log.store import Damage, LogBytes, LogStore
from sprawl.log.windows import IndexDamaged, Window, Windows, newest_sequences
from sprawl.model import short_id
from sprawl.worker.frames import Body
from sprawl.worker.host import Worker

_log: Final = logging.getLogger("sprawl.log")
_PAUSE_S: Final = 1.0
# Topics asked for under one lock of the engine.
_TOPICS_PER_LOCK: Final = 200

T = TypeVar("T")


class _BuiltOtherwise(LogDamaged):
    """The worker has another build of a window than the one whose manifests are to be recorded."""


class _Unsettled(Unavailable):
    """The home does not answer as a move needs it, perhaps for a moment."""


class _GrantEnded(_Unsettled):
    """A slot of a build has another epoch, or another node is the home."""


class _Duty(msgspec.Struct, frozen=True):
    """The slots that this node uploads, and who grants that under which epoch of slot 0."""

    slots: Epochs
    home: tuple[str | None, int] = (None, 0)

    def includes(self, other: "_Duty") -> bool:
        """Whether what was begun for another one goes on under this."""
        return self.home == other.home and other.slots.items() <= self.slots.items()


class _Granted(msgspec.Struct, frozen=True):
    """A grant as its node has it; ``covered`` says up to where the cloud has its slots."""

    number: int
    duty: _Duty
    covered: list[Place]


@dataclass(frozen=True, slots=True)
class _Build:
    """What the worker made of a window, under which leadership."""

    epoch: int | None
    window: LocalWindow
    records: list[tuple[int, list[Record]]]
    """By slot; empty when the window holds nothing but the log's own batches."""
    objects: tuple[BuiltObject, ...]
    granted: _Granted | None = None
    """Where others hold the log: then the home makes the records."""

    @property
    def name(self) -> str:
        """What the names of its segments begin with; empty when it has none."""
        if not self.objects:
            return ""
        return build_name(self.objects[0].key)


class CloudTier:
    """Made on the loop, after the disk tier; ``open`` once, then ``run`` as a task.

    Reads are served from the beginning on: what the bucket gives is verified. Where other nodes hold the log,
    too, it moves the slots that it leads, and is the home from ``lead`` on. ``stands`` tells how the slots stand that they hold, ``others`` who they
    are (None: nobody; it raises Unavailable while that is not known), ``may_claim`` whether an unused bucket
    becomes this log's: not while it may give itself up for that of a cluster.
    """

    def __init__(
        self,
        *,
        worker: Worker,
        remote: RemoteStore,
        cluster_id: str,
        engine: Engine,
        disk: Disk,
        store: LogStore,
        windows: Windows,
        catalogue: Catalogue,
        age_s: float,
        local_bytes_max: int,
        now_ns: Callable[[], int],
        run: Run,
        look: Callable[[Want, int], ColdWant | Parts],
        stands: Stands,
        others: Callable[[], Others | None] = lambda: None,
        may_claim: Callable[[], bool] = lambda: True,
    ) -> None:
        self.place: Final[StorePlace] = remote.place
        self.catalogue: Final = catalogue
        cluster_id = catalogue.owner().for_history(catalogue.history()).fork_id or cluster_id
        self.reads: Final = ColdReads(
            remote,
            cluster_prefix(cluster_id),
            run=run,
            look=look,
            check_store=self._check_contact,
            pass_over=self._pass_over,
        )
        self._prefix = cluster_prefix(cluster_id)
        self._cluster_id = cluster_id
        self._history = catalogue.history()
        # Whose bucket this log is to take over, what of that log lay here, and which builds it does not lack.
        self._heir_of, self._held = catalogue.heir()
        self._known_covers: set[str] = set()
        self._worker = worker
        self._remote = remote
        self._engine = engine
        self._disk = disk
        self._store = store
        self._windows = windows
        self._now_ns = now_ns
        self._stands = stands
        self._others = others
        self._may_claim = may_claim
        # Whether others are to hold the log: it does not give itself up any more.
        self._is_offered = False
        self.pledge: Final = Pledge(remote, catalogue, disk, others)
        self._relief: Final = Relief()
        self._indexes = Indexes(store, windows, catalogue, disk)
        self.recorder: Final = Recorder(
            remote=remote,
            prefix=self._prefix,
            engine=engine,
            disk=disk,
            store=store,
            catalogue=catalogue,
            indexes=self._indexes,
            now_ns=now_ns,
            stands=stands,
            others=others,
            history=lambda: self._history,
            check_contact=self._check_contact,
            may_grant=lambda: self._duty is not None and self._mover.has_cleared,
            tell=self._tell,
        )
        self._ownership: Final = self.recorder.ownership
        self.fencing: Final = Fencing(
            self.recorder, others=others, is_bound=self._is_bound, switch_prefix=self._switch_prefix
        )
        self._stored_fork_id = ""
        self.recording: Final = self.recorder.recording
        """Held while a move is recorded."""
        self._mover = Mover(
            age_s=int(age_s), local_bytes_max=local_bytes_max, leads=self.recorder.epoch is not None
        )
        self._metadata = MetadataWriter(
            engine=engine,
            store=store,
            catalogue=catalogue,
            now_ns=now_ns,
            epoch=self._metadata_epoch,
            upload=self._upload_metadata,
        )
        self._covered = CoveredWindows(store, windows, catalogue, engine, now_ns)
        # Up to where the cloud has windows since when, and up to where they need not be kept for others.
        self._kept: deque[tuple[int, int]] = deque()
        self._released_lsn = 0
        self._fed_lsn = 0
        # The start has just looked over the index of every window that is there by now.
        self._whole_lsn = windows.all[-1].end_lsn if windows.all else 0
        self._build: _Build | None = None
        # None while this node moves whole windows, and asks nobody.
        self._duty: _Duty | None = None
        # Below this others are to move their slots, whatever their age.
        self._wanted_lsn = 0
        # Below this the disk needs the room; when it has last sealed a window to learn whether it may have it.
        self._pressed_lsn = self._learned_ns = 0
        # What others last asked for of the slots that this node leads, and when it has looked whether that is gone here.
        self._hurried: Sequences = {}
        self._gone_ns = 0
        self._others_bell = asyncio.Event()
        self._told = ""
        self._failing: set[str] = set()
        # What was put and the home was not asked to record yet.
        self._unrecorded_keys: set[str] = set()
        self._bell = asyncio.Event()
        self._is_open = self._was_open = False
        # Set when the first contact has ended, however it did.
        self._was_tried = asyncio.Event()
        self._error: str | None = None
        self.moved_windows = 0
        self.uploaded_bytes = 0

    # --- Contact. ---

    async def open(self) -> None:
        """First contact, at most ``CLOUD_OPEN_TIMEOUT_S``.

        A store that cannot be reached is tried again by ``run``. Raises StoreRefused for keys and
        names, StartError when the objects there are of another log, or this log's are not there.
        """
        try:
            async with asyncio.timeout(CLOUD_OPEN_TIMEOUT_S):
                await self._open()
        except (StoreRefused, StartError):
            raise
        except (SprawlError, TimeoutError) as error:
            self._fail(error.detail if isinstance(error, SprawlError) else "no answer in time")
        finally:
            self._was_tried.set()

    async def check_store(self) -> str:
        """Return why the bucket cannot be written to now, or "" if it can."""
        return await self._check_contact() or self._ownership.fence_reason

    def _is_bound(self) -> bool:
        """Return whether the bucket was reachable at the last contact and has this log's history."""
        return self._is_open and self._was_open and not self._heir_of

    async def fork(self) -> None:
        """Start moving a fenced cluster to a new prefix; ``figures`` reports the progress."""
        await self.fencing.start_fork()

    async def _switch_prefix(self, fork_id: str) -> None:
        """Continue under the prefix of a committed fork."""
        if fork_id != self._cluster_id:
            self._set_cluster_id(fork_id)
            # An unfinished upload went to the old prefix, and starts again.
            self._build = None
            self._unrecorded_keys.clear()
            self._ownership.reset()
            self._mover.retry_now()
            self._error = None
            _log.warning("the cloud tier continues under the new prefix %s", self._prefix)
        if fork_id != self._stored_fork_id:
            if await asyncio.to_thread(self.catalogue.cluster_id):
                await self._disk.put_states({CLUSTER_STATE: bytes.fromhex(fork_id)})
            self._stored_fork_id = fork_id

    def _set_cluster_id(self, cluster_id: str) -> None:
        self._cluster_id, self._prefix = cluster_id, cluster_prefix(cluster_id)
        self.reads.prefix = self.recorder.prefix.path = self._prefix

    async def _check_contact(self) -> str:
        """Why the bucket cannot be used now, empty when it can.

        It is asked, unless it is known to be away; once it is, the tier is degraded until ``run``
        has found it again. While the first contact is under way its end is waited for.
        """
        await self._was_tried.wait()
        if not self._is_open:
            # Without an error the first contact was refused, or broken off: either ends the node.
            return self._error or "the node stops"
        return await self._contact()

    async def _contact(self) -> str:
        """As ``_check_contact``, and asks in any case."""
        try:
            await self._open()
        except SprawlError as error:
            self._is_open = False
            self._fail(error.detail)
            return error.detail
        return ""

    async def _open(self) -> None:
        """Makes sure that the bucket is this log's.

        It becomes so at the first contact of a log without segments that nobody else holds, and at no other time.
        """
        if self.pledge.is_waiting:
            raise Unavailable("it waits for the other nodes", retry_after_s=1)
        # Both may change meanwhile, and then are looked at again.
        history, heir_of = self._history, self._heir_of
        is_used = self._was_open or self.catalogue.segments_count > 0
        # With its history in a second bucket a replica would take that for the one of all. That of an heir is new, and nowhere yet.
        is_marked = is_used or (self._disk.is_replica and not heir_of)
        is_claimed = is_used or self._disk.is_replica or self._is_offered or self._may_claim()
        try:
            await self._remote.prepare(may_make=not is_marked)
            if is_claimed and (is_marked or not await self._put_history(history) or heir_of):
                await self._require_history(history, heir_of)
        except ObjectNotFound:
            if is_used:
                raise lost(self.place, self._prefix) from None
            if is_marked:
                # It names nothing there, so it can serve meanwhile.
                raise Unavailable(lost(self.place, self._prefix).detail, retry_after_s=1) from None
            raise
        self._is_open, self._was_open = True, is_claimed
        self._show_state()

    async def _require_history(self, history: str, heir_of: str) -> None:
        """Makes sure that the objects are this log's; one that is to have them from another takes them over.

        Not before its node has a cluster: one that finds the cluster that still uses them ends, and has changed nothing.
        """
        if heir_of and await history_of(self._remote, self._prefix) == heir_of:
            if self._ownership.fence_reason:
                return
            try:
                await self._require_no_more(self._held)
            except StartError as error:
                if not self._held:
                    raise
                # The store was away when this node founded its cluster, which has taken messages since.
                raise Unavailable(error.detail, retry_after_s=1) from error
            try:
                self._others()
            except Unavailable:
                return
            if not await self._ownership.is_vacant():
                return
            await self._put_history(history, create_only=False)
        await require_history(self._remote, self._prefix, history)
        if heir_of:
            await self._disk.put_states({}, [TAKEOVER_STATE])
            self._heir_of = ""

    async def _require_no_more(self, held: Held) -> None:
        """Raises StartError where the bucket has messages that this log, which takes it over, lacks.

        Nothing here would name them, so they would be removed. A build that was not put whole is left over from a move
        that ended. A restored log (``held`` is empty) names a build for all slots or for none.
        """
        objects = await self.recorder.prefix.objects()
        if not held:
            self._known_covers |= await asyncio.to_thread(self.recorder.names)
        sizes = {info.key: info.size_bytes for info in objects}
        manifests = {build[0]: key for key in sizes if (build := build_of(key)) is not None}
        whole = {key.rpartition("/")[2] for key in sizes if key.startswith(TOPICS_PREFIX)}
        for cover in sorted((whole & manifests.keys()) - self._known_covers):
            data = bytes(await self._remote.get(self._prefix + manifests[cover]))
            try:
                manifest = SegmentManifest(data)
            except LogDamaged:
                # As what is not there: a restore has named it, and was told to go on without.
                continue
            is_there = sizes.get(manifest.key) == manifest.size
            if is_there and await asyncio.to_thread(self._lacks, manifest, held):
                raise StartError(
                    f"bucket {self.place.bucket} at {self.place.shown} has messages or acknowledgements that are not in this "
                    f"log, the newest of {rfc3339(manifest.newest_ns)}: make the data directory "
                    "out of the bucket, with sprawlctl tier restore"
                )
            self._known_covers.add(cover)

    def _lacks(self, manifest: SegmentManifest, held: Held) -> bool:
        """Whether a build covers envelopes that neither the log nor what it names in the cloud has."""
        return any(
            last > self.catalogue.cover(slot) and (epoch, last) > held.get(slot, (0, 0))
            for slot, epoch, _, last in manifest.covers
        )

    async def _put_history(self, history: str, *, create_only: bool = True) -> bool:
        """Notes whose the bucket is; False when that is noted already."""
        return await put_history(self._remote, self._cluster_id, history, create_only=create_only)

    async def _wait_for_all(self) -> None:
        """Returns once this log has begun with the bucket of all that hold it; until then the tier says whom it waits for."""
        while self.pledge.is_waiting:
            try:
                await self.pledge.require_agreed()
                await self._begin()
            except SprawlError as error:
                self._fail(error.detail)
                await asyncio.sleep(_PAUSE_S)

    async def _begin(self) -> None:
        """Goes on with the bucket to which the log is pledged."""
        # A node that founds a cluster begins, too, and has another history from then on.
        async with self.recording:
            if self.pledge.is_waiting:
                await self.pledge.begin()
                cluster_id, self._history = claim_parts(self.pledge.claim)
                self._set_cluster_id(cluster_id)
                self._heir_of, self._held = "", {}
                # The start may be long ago.
                self._whole_lsn = 0
                _log.info("all nodes have the cloud tier on, and see the same bucket: moves begin")

    # --- Several nodes. ---

    @property
    def is_waiting(self) -> bool:
        """Whether others hold the log that may have no cloud tier yet."""
        return self.pledge.is_waiting

    @property
    def claim(self) -> str:
        """Where the objects of this log lie, and which log that is: what nodes have to see that hold it, too.

        Empty while they need not have a cloud tier yet.
        """
        return self.pledge.claim if self.pledge.is_waiting else self._cluster_id + self._history

    async def inherit(self) -> None:
        """Has the log go on as another one, which takes the bucket over once this node has a cluster.

        Whoever held it before may come back, and would remove what he does not know. Raises StartError where
        that has moved there what this log lacks; while the store is away it is looked at later.
        """
        if self.pledge.is_waiting:
            if not self.pledge.claim:
                # The others may begin with the one that it has put.
                await self._disk.put_states({HISTORY_STATE: new_history()})
                return
            # The others may have begun, and this log may know of what they moved.
            await self._begin()
            await self._contact()
        if self._heir_of:
            return
        held = {slot: (last, end - 1) for slot, _, last, end, *_ in self._stands() if end > 0}
        if not await self.check_store():
            try:
                await self._require_no_more(held)
            except StartError:
                raise
            except SprawlError as error:
                self._fail(error.detail)
        found, history = self._history, new_history()
        await self._disk.put_states({HISTORY_STATE: history, **takeover_state(found, held)})
        self._history, self._heir_of, self._held = history.hex(), found, held

    async def offer(self) -> str:
        """Has the log say where its objects lie, before others copy it; why that cannot be, or nothing.

        Once it says so, the store is not asked any more: what nodes have to tell each other would wait for it.
        """
        if self.pledge.is_waiting:
            # Others may begin at any moment, and know nothing of a node that comes now.
            return "its cloud tier is about to begin" if self.pledge.claim else ""
        if await asyncio.to_thread(self.catalogue.cluster_id):
            return ""
        # Whoever is to hold it looks for its history in the bucket.
        self._is_offered = True
        if why := await self.check_store():
            return f"its object store cannot be used: {why}"
        if self._heir_of:
            return "it has not taken over its bucket yet"
        if why := await self._end_cut_off():
            return why
        # Who copies a log that has nothing could not tell that it did.
        await self.recorder.name_build("", self.recorder.epoch)
        await self._disk.put_states({CLUSTER_STATE: bytes.fromhex(self._cluster_id)})
        return ""

    async def _end_cut_off(self) -> str:
        """Asks for the rest of a move that ended in the middle of its records; why others have to wait, or nothing.

        With others this node would build the rest alone, under another name, beside objects that have all of it.
        """
        try:
            window = await asyncio.to_thread(self._half_recorded)
        except IndexDamaged as error:
            await self._disk.has_whole_index(error.window)
            return f"index of window {error.window.first_lsn} was damaged; built again"
        if window is None:
            return ""
        self._tell(plan.Asked(window.end_lsn))
        return "a move to the cloud has not ended"

    def _half_recorded(self) -> Window | None:
        """The first window of which the cloud has some slots and not others."""
        for window in self._windows.all:
            newest = newest_sequences(self._store, window)
            are_covered = {self.catalogue.cover(slot) >= at for slot, at in newest.items()}
            if len(are_covered) > 1:
                return window
        return None

    async def objection(self, claim: str) -> str:
        """Why this node does not see the objects of a log with this claim; nothing when it does.

        One that waits is pledged to them then.
        """
        cluster_id, history = claim_parts(claim)
        await self._was_tried.wait()
        try:
            found = await history_of(self._remote, cluster_prefix(cluster_id))
        except ObjectNotFound:
            found = ""
        except SprawlError as error:
            return f"its object store cannot be used: {error.detail}"
        if found == history:
            await self.pledge.give(claim)
            return ""
        return (
            f"its bucket {self.place.bucket} at {self.place.shown} is not the one of the cluster: name "
            "the same with MINIO_ENDPOINT and SPRAWL_S3_BUCKET"
        )

    def lead(self, epoch: int) -> None:
        """This node is the home from now on; what it has need not be committed or in windows yet.

        ``epoch`` is above that of every leadership before.
        """
        self.recorder.lead(epoch)
        self._tell(plan.Leads())

    def follow(self) -> None:
        """It does not any more."""
        self.recorder.lead(None)
        self._tell(plan.Follows())

    def _tell(self, event: plan.Event) -> None:
        self._mover.receive(event, self._now_ns())
        self._bell.set()

    async def envelope(self, topic_id: int, partition: int, offset: int) -> bytes:
        """The batch that begins at an offset; empty where it is not there any more, or damaged."""
        return await self._disk.envelope(topic_id, partition, offset)

    # --- What goes on beside the moves of this node. ---

    async def _tend(self) -> None:
        """Once a second, as the home: ends the moves that nodes have left."""
        while True:
            await asyncio.sleep(_PAUSE_S)
            if self.recorder.grants.is_busy and not self._ownership.fence_reason:
                await self._telling(self.recorder.settle_left())

    async def _urge(self) -> None:
        """Once a second, and when more is asked for: tells leaders what is wanted of them."""
        while True:
            await _rung(self._others_bell, _PAUSE_S)
            await self._telling(self._hurry_others())
            await self._telling(self._learn_covers())

    @property
    def relievers(self) -> frozenset[str]:
        """Who had better lead the slots of this node: they have used the bucket for a while, and it cannot."""
        return frozenset() if self._is_open else self._relief.nodes

    async def _seek_relief(self) -> None:
        """Every few seconds, while there is no contact with the bucket: asks whether others have it."""
        while True:
            await asyncio.sleep(CLOUD_ALONE_ASK_S)
            if self._disk.is_replica and (self._error or self.recorder.grants.is_busy):
                # What fails may be a step that does not ask for the history, or the commit of another node.
                await self.check_store()
            before, able = self.relievers, []
            try:
                able = await self._able()
            except SprawlError as error:
                _log.debug("it is not known who can use the bucket: %s", error.detail)
            self._relief.learn(able, self._now_ns())
            if self.relievers and not before:
                _log.warning("others can use the bucket: they lead in the place of this node")

    async def _able(self) -> list[str]:
        """The other nodes that find the history of this log and whose moves do not fail, while this one has no contact.

        All moves fail with the home, and for a while after it has given its slots away: that counts against nobody.
        """
        if self._is_open or not self._disk.is_replica or (others := self._others()) is None:
            return []
        sights = {node_id: Sight(*one) for node_id, one in (await others.sights("")).items()}
        seeing = [name for name, one in sights.items() if one.uses(self.claim)]
        if not others.is_elsewhere(0):
            return seeing
        known = self._relief.nodes
        return [name for name in seeing if name in known or not await others.hurry(name, {})]

    async def _learn_covers(self) -> None:
        """Seals a window now and then while the disk waits for room: by windows alone others than the home learn of moves."""
        is_waiting = self.recorder.epoch is None and self._pressed_lsn > self._mover.covered_lsn
        is_due = self._now_ns() - self._learned_ns >= CLOUD_LEARN_S * SECOND_NS
        is_here = any(oldest.end_lsn <= self._pressed_lsn for oldest in self._windows.all[:1])
        if is_waiting and is_due and is_here and self._error is None:
            self._learned_ns = self._now_ns()
            await self._disk.seal_until_now()

    async def _telling(self, work: Awaitable[None]) -> None:
        """Does what is tried again in a second; why it fails is told once."""
        try:
            await work
        except SprawlError as error:
            if error.detail != self._told:
                _log.info("a move waits: %s", error.detail)
            self._told = error.detail

    async def _hurry_others(self) -> None:
        """Has other leaders move their slots of the oldest windows that were asked for."""
        first_lsn, end_lsn = self._mover.covered_lsn, self._wanted_lsn
        windows = [one for one in self._windows.all if first_lsn < one.end_lsn <= end_lsn]
        if not windows or self._duty is None or (others := self._others()) is None:
            return
        lasts: dict[int, int] = {}
        for window in windows[:CLOUD_HURRIED_WINDOWS_MAX]:
            lasts |= await self._indexes.look(self._indexes.lasts, window)
        asked = (self._hurry_one(others, node_id, lasts) for node_id in others.uploaders())
        await asyncio.gather(*map(self._telling, asked))

    async def _hurry_one(self, others: Others, node_id: str, lasts: Sequences) -> None:
        if not (why := await others.hurry(node_id, lasts)):
            self._failing.discard(node_id)
        elif node_id not in self._failing:
            self._failing.add(node_id)
            _log.warning(
                "windows stay on this disk, since node %s cannot move the slots that it leads: %s; "
                "mend that, or have others lead them with sprawlctl cluster drain",
                short_id(node_id),
                why,
            )

    async def hurry(self, lasts: Sequences) -> str:
        """Has those of some slots that this node leads move up to sequences, whatever their age; why moves fail here, or nothing."""
        slots = {} if self._duty is None else self._duty.slots
        ours = {slot: last for slot, last in lasts.items() if slot in slots}
        self._hurried = ours
        end_lsn = await self._indexes.look(self._indexes.sealed_until, ours)
        if end_lsn is None or end_lsn > self._engine.tail_lsn():
            await self._disk.let_go()
            end_lsn = await self._indexes.look(self._indexes.sealed_until, ours)
        asked = plan.Asked(self._engine.tail_lsn() if end_lsn is None else end_lsn)
        self._tell(asked)
        return self._error or ""

    # --- Moves. ---

    def ask(self) -> None:
        """Everything that is sealed now is to move, whatever its age."""
        self._metadata.request()
        if windows := self._windows.all:
            self._want(windows[-1].end_lsn)

    def make_room(self, *, ahead_bytes: int = 0) -> None:
        """The oldest window is to move, whatever its age; ahead of the time as many as have ``ahead_bytes``.

        Whoever may still need it from here has to do without, unless room is made ahead of the time: then those
        that the cloud has stay for a while, and the next ones move meanwhile.
        """
        if windows := self._windows.all:
            if not ahead_bytes:
                self._pressed_lsn = windows[0].end_lsn
                self._released_lsn = max(self._released_lsn, self._pressed_lsn)
            until_lsn = windows[0].first_lsn + ahead_bytes
            asked = next((one for one in windows if one.end_lsn >= until_lsn), windows[-1])
            self._want(asked.end_lsn)

    def _want(self, end_lsn: int) -> None:
        self._tell(plan.Asked(end_lsn))
        if end_lsn > self._wanted_lsn:
            self._wanted_lsn = end_lsn
            self._others_bell.set()

    async def run(self) -> None:
        """Moves windows until it is cancelled."""
        await asyncio.gather(self._work(), self._seek_relief())

    async def _work(self) -> None:
        await self._wait_for_all()
        await asyncio.gather(
            self._move(), self._tend(), self._urge(), self._metadata.run(), self.fencing.run()
        )

    def _metadata_epoch(self) -> int | None:
        """Return the coordinator epoch if this node has caught up and its cluster owns the bucket."""
        owns_bucket = self._is_bound() and self._ownership.is_owner
        return self.recorder.epoch if owns_bucket and self._mover.has_cleared else None

    async def _upload_metadata(self, data: bytes, epoch: int) -> None:
        await self._ownership.acquire()
        self.recorder.require_leading(epoch)
        await self._remote.put(self._prefix + METADATA_KEY, data)

    async def _move(self) -> None:
        while True:
            # Also while the store is away: what the start looked over is soon not new any more.
            await self._feed()
            await self._look_covered()
            is_ready = self._is_open and not self._heir_of
            is_waiting = not is_ready and (await self._contact() or self._heir_of)
            if is_waiting or self._ownership.fence_reason:
                await self._drop_meanwhile()
                await asyncio.sleep(_PAUSE_S)
                continue
            await self._take_back()
            self._look_at_duty()
            if self.pledge.claim:
                await self._telling(self._cover_gone())
            effect = self._mover.take()
            if effect is None:
                await self._drop_meanwhile()
                await self._pause()
                self._mover.receive(plan.Tick(), self._now_ns())
                continue
            try:
                event = await self._perform(effect)
            except SprawlError as error:
                event = plan.Failed(
                    f"{_step_name(effect)}: {error.detail}",
                    is_void=isinstance(error, _BuiltOtherwise | _GrantEnded),
                    is_passing=isinstance(error, _Unsettled),
                )
            self._mover.receive(event, self._now_ns())
            self._show_state()

    async def _drop_meanwhile(self) -> None:
        """While a move fails or waits: a node other than the home lets go of what the cloud has, if its disk needs the room."""
        window = self._mover.droppable
        if (
            self.recorder.epoch is None
            and window is not None
            and window.end_lsn <= self._pressed_lsn
        ):
            await self._telling(self._drop(window))

    def _look_at_duty(self) -> None:
        """Between two steps: takes in which slots this node leads, once others hold the log."""
        # A move that was begun when nobody else held the log ends as it began.
        if not self._disk.is_replica or (self._duty is None and self._mover.is_uploading):
            return
        before, self._duty = self._duty, self._duty_now()
        if before is None and self.recorder.epoch == 0:
            # What a crash has left was to be put again under its name, and now gets another.
            self._mover.receive(plan.Leads(), self._now_ns())
        is_same = before is not None and before.slots is self._duty.slots
        if not is_same and (before is None or not before.includes(self._duty)):
            self._mover.receive(plan.Assigned(), self._now_ns())

    def _duty_now(self) -> _Duty:
        try:
            others = self._others()
            if others is None:
                return _Duty({} if self.recorder.epoch is None else ALL_SLOTS)
            return _Duty(others.uploads(others.node_id), others.home())
        except Unavailable:
            # Without a cluster it leads nothing.
            return _Duty({})

    async def _cover_gone(self) -> None:
        """Between two moves: has covers reach what others wait for, and this leader cut or cleaned away without a cloud tier.

        What windows still have up to there is moved first. The others may have kept more, and let it go then.
        Raises Unavailable where they may have the only sound copy.
        """
        duty, now_ns = self._duty, self._now_ns()
        is_due = now_ns - self._gone_ns >= CLOUD_LEARN_S * SECOND_NS
        if duty is None or not self._hurried or not is_due or self._mover.is_uploading:
            return
        asked = {slot: last for slot, last in self._hurried.items() if slot in duty.slots}
        self._hurried = {}
        if not await self._indexes.look(self._indexes.cuts, asked):
            return
        self._gone_ns = now_ns
        if self.recorder.epoch is None:
            # By windows alone it learns of its own moves.
            await self._disk.seal_until_now()
        gone, end_lsn = await self._indexes.look(self._indexes.gone, asked)
        self._tell(plan.Asked(end_lsn))
        if gone:
            if await self._disk.knows_damage():
                raise Unavailable(
                    "others wait for messages that this node may have lost by damage: have them lead, with "
                    "sprawlctl cluster drain",
                    retry_after_s=1,
                )
            epochs = {slot: duty.slots[slot] for slot in gone}
            number, _ = await self._at_home(self.recorder.grant, lambda at: at.grant, epochs, gone)
            if await self._at_home(self.recorder.announce, lambda at: at.announce, number, []):
                await self._at_home(self.recorder.commit, lambda at: at.commit, number)

    async def _take_back(self) -> None:
        """Removes what this node put for a build that it gave up before it asked for its records.

        The home has removed what was there by then, and looks again only after some minutes. Nobody else uses
        these names; a node alone puts the same again.
        """
        if (
            self._unrecorded_keys
            and self._disk.is_replica
            and not self._mover.is_uploading
            and not await self.check_store()
        ):
            try:
                await self.recorder.discard(sorted(self._unrecorded_keys), ())
            except SprawlError as error:
                _log.debug("what was put for nothing is left to who leads: %s", error.detail)
            self._unrecorded_keys.clear()

    async def stop(self) -> None:
        """Ends the reads that are under way and the worker process."""
        await self._metadata.stop()
        await self.reads.stop()
        await self._worker.stop()

    def figures(self) -> CloudStats:
        """What the tier says of itself."""
        covered_lsn = self._mover.covered_lsn
        waiting = [w for w in self._windows.all if w.records and w.end_lsn > covered_lsn]
        now_ns = self._now_ns()
        stats = self.reads.stats
        oldest_ns, newest_ns = self.catalogue.times
        fence_reason = self._ownership.fence_reason
        return CloudStats(
            endpoint=self.place.shown,
            bucket=self.place.bucket,
            prefix=self._prefix,
            is_degraded=self._error is not None or bool(fence_reason),
            error=fence_reason or self._error or "",
            is_fenced=bool(fence_reason),
            is_forking=self.fencing.is_forking,
            fork_status=self.fencing.fork_status,
            segments_count=self.catalogue.segments_count,
            stored_bytes=self.catalogue.stored_bytes,
            oldest_ns=oldest_ns,
            newest_ns=newest_ns,
            moved_windows=self.moved_windows,
            uploaded_bytes=self.uploaded_bytes,
            waiting_windows=len(waiting),
            lag_s=max(0, now_ns - waiting[0].newest_ns) / SECOND_NS if waiting else 0.0,
            reads=stats.reads,
            requests=stats.requests,
            fetched_bytes=stats.fetched_bytes,
            kept_reads=stats.kept_reads,
            failed_reads=stats.failed,
            damaged=self.reads.damaged,
            damaged_count=self.reads.damaged_count,
        )

    async def _pause(self) -> None:
        wait_s = (self._mover.wakes_ns(self._now_ns()) - self._now_ns()) / SECOND_NS
        await _rung(self._bell, max(0.01, min(wait_s, _PAUSE_S)))

    async def _feed(self) -> None:
        """Tells the mover of windows that memory let go of, and of those that are gone."""
        windows, tail_lsn, now_ns = self._windows.all, self._engine.tail_lsn(), self._now_ns()
        self._mover.receive(plan.Gone(windows[0].first_lsn if windows else self._fed_lsn), now_ns)
        for window in windows:
            if window.first_lsn < self._fed_lsn:
                continue
            if window.end_lsn > tail_lsn:
                return
            is_looked_over = window.end_lsn <= self._whole_lsn
            if not (is_looked_over or await self._disk.has_whole_index(window)):
                return  # told when it was built again
            # Windows that others moved are no windows here: ``_look_covered`` finds out.
            is_covered = not self._disk.is_replica and await asyncio.to_thread(
                self.catalogue.is_covered, window
            )
            self._fed_lsn = window.end_lsn
            self._mover.receive(plan.Sealed(local_window(window), is_covered=is_covered), now_ns)

    async def _look_covered(self) -> None:
        """Tells the mover of a replica what the cloud has, whoever moved it, and what of that may go."""
        if self._disk.is_replica:
            end_lsn = await asyncio.to_thread(self._covered.end, self._fed_lsn)
            self._release(end_lsn)
            self._mover.receive(plan.Released(self._released_lsn), self._now_ns())
            self._mover.receive(plan.Covered(end_lsn), self._now_ns())

    def _release(self, covered_lsn: int) -> None:
        """Lets go of what every replica has; a node that is away for a moment gets the rest from here."""
        now_ns = self._now_ns()
        if not self._kept or self._kept[-1][0] < covered_lsn:
            self._kept.append((covered_lsn, now_ns))
        while self._kept and now_ns - self._kept[0][1] >= COVERED_KEPT_S * SECOND_NS:
            self._released_lsn = max(self._released_lsn, self._kept.popleft()[0])
        if self.recorder.epoch is not None:
            self._released_lsn = max(self._released_lsn, self._engine.shared_lsn())

    async def _perform(self, effect: plan.Effect) -> plan.Event:
        if isinstance(effect, plan.Put | plan.List | plan.ListUploads | plan.Delete) and (
            why := await self.check_store()
        ):
            return plan.Failed(f"{_step_name(effect)}: {why}")
        match effect:
            case plan.Build(window):
                is_whole = self._duty is None
                self._build = await (self._built(window) if is_whole else self._built_part(window))
                return plan.Built(self._build.objects)
            case plan.Put(window, built):
                build = self._current_build()
                self._require_granted(build.granted)
                if build.granted is None:
                    await self.recorder.begin_upload(one.key for one in build.objects)
                if built.key != SUBSCRIPTIONS_KEY:
                    self._unrecorded_keys.add(built.key)
                await self._put(window, built)
                self.uploaded_bytes += built.size_bytes
            case plan.Check(window, built):
                if not await self._is_equal(built):
                    return plan.Differs()
            case plan.Record(window):
                build = self._current_build()
                assert build.window == window, "what is recorded was built last"
                if self._duty is not None:
                    await self._commit(build.granted)
                    return plan.PartDone()
                await self._record(build)
            case plan.Drop(window):
                await self._drop(window)
            case plan.List():
                if not self._was_open:
                    # An empty log that may still join a cluster has not claimed a prefix.
                    return plan.Listed((), frozenset())
                return await self.recorder.cleared()
            case plan.ListUploads():
                return plan.UploadsListed(tuple(await self._remote.uploads(self._prefix)))
            case plan.Delete(keys, uploads):
                await self._discard(keys, uploads)
        return plan.Done()

    def _current_build(self) -> _Build:
        if self._build is None:
            raise _GrantEnded("the prefix changed during the upload", retry_after_s=1)
        return self._build

    async def _discard(self, keys: Sequence[str], uploads: Sequence[Upload]) -> None:
        if keys:
            await self._ownership.acquire()
        await self.recorder.discard(keys, uploads)
        _log.info(
            "moved %d objects of aborted uploads to the trash and aborted %d multipart uploads",
            len(keys),
            len(uploads),
        )

    async def _built_part(self, window: LocalWindow) -> _Build:
        """What a window has of the slots that this node leads, under a grant; the home knows its objects."""
        assert self._duty is not None, "others hold the log"
        nothing, duty = _Build(None, window, [], ()), self._duty
        found = [one for one in self._windows.all if one.first_lsn == window.first_lsn]
        if not duty.slots or not found:
            return nothing
        await self._require_whole_index(window)
        lasts = await self._indexes.look(self._indexes.lasts, found[0], duty.slots)
        if not lasts:
            return nothing
        duty = _Duty({slot: duty.slots[slot] for slot in lasts}, duty.home)
        number, covers = await self._at_home(
            self.recorder.grant, lambda at: at.grant, duty.slots, lasts
        )
        if all(covers.get(slot, -1) >= last for slot, last in lasts.items()):
            # Recorded, and not yet in a window here.
            return nothing
        # The grant is for the coordinator's prefix, which a fork may have changed.
        await self._at_home(lambda _: self.fencing.sync(), lambda _: self.fencing.sync)
        granted = _Granted(number, duty, sorted(covers.items()))
        objects = (await self._built(window, granted)).objects
        objects = tuple(one for one in objects if one.key != SUBSCRIPTIONS_KEY)
        keys = [one.key for one in objects]
        if not await self._at_home(self.recorder.announce, lambda at: at.announce, number, keys):
            raise _GrantEnded("a slot has another leader", retry_after_s=1)
        return replace(nothing, objects=objects, granted=granted)

    async def _at_home(
        self,
        here: Callable[..., Awaitable[T]],
        there: Callable[[Others], Callable[..., Awaitable[T]]],
        *arguments: object,
    ) -> T:
        """Asks the home, which may be this node."""
        try:
            others = self._others()
            if others is None or not others.is_elsewhere(0):
                return await here("" if others is None else others.node_id, *arguments)
            return await there(others)(*arguments)
        except SprawlError as error:
            raise _Unsettled(error.detail, retry_after_s=1) from error

    def _require_granted(self, granted: _Granted | None) -> None:
        """Raises Unavailable once this node knows that a build will not be recorded."""
        if granted is not None and not self._duty_now().includes(granted.duty):
            raise _GrantEnded("a slot has another leader", retry_after_s=1)

    async def _commit(self, granted: _Granted | None) -> None:
        """Has the home record what was put under a grant."""
        if granted is None:
            return
        self._require_granted(granted)
        # From here on only the home can tell whether they may go.
        self._unrecorded_keys.clear()
        if not await self._at_home(self.recorder.commit, lambda at: at.commit, granted.number):
            raise _GrantEnded("a slot has another leader", retry_after_s=1)

    async def _require_whole_index(self, window: LocalWindow) -> None:
        for found in self._windows.all:
            # A missing piece of the index would leave topics out.
            if found.first_lsn == window.first_lsn and not await self._disk.has_whole_index(found):
                raise LogDamaged(f"index of window {window.first_lsn} was damaged; built again")

    async def _built(self, window: LocalWindow, granted: _Granted | None = None) -> _Build:
        """The segments of a window, or of what a grant says."""
        epoch = self.recorder.epoch
        if granted is None:
            # Else that was looked at for the grant.
            await self._require_whole_index(window)
        topics = await asyncio.to_thread(self._indexes.topics, window.first_lsn)
        slots = ALL_SLOTS if granted is None else granted.duty.slots
        ids = sorted({topic_id for topic_id, slot in topics if slot in slots})
        if not ids:
            return _Build(epoch, window, [], ())
        try:
            return await self._build_of(epoch, window, ids, (), granted)
        except LogDamaged:
            damaged = await asyncio.to_thread(
                damaged_ranges, self._store, window.first_lsn, window.end_lsn
            )
            if not damaged:
                raise
            # What nobody can read stays where it is: nowhere. The rest goes.
            sound = [
                (start, end, await self._read_elsewhere(window, start, end))
                for start, end in damaged
            ]
            return await self._build_of(epoch, window, ids, sound, granted)

    async def _read_elsewhere(self, window: LocalWindow, start: int, end: int) -> bytes:
        """What other nodes have of the batches in a damaged range of a window, in their order.

        They let go of theirs once the window counts as moved. Raises Unavailable when one that may have
        a batch does not say.
        """
        others = self._others()
        found = [one for one in self._windows.all if one.first_lsn == window.first_lsn]
        if others is None or not found:
            return b""
        entries = await asyncio.to_thread(
            lambda: sorted(self._windows.batches_at(found[0], start, end), key=itemgetter(4))
        )
        sound: list[bytes] = []
        for topic_id, partition, offset, _, _, length in entries:
            if topic_id > OWN_IDS_MAX:
                data = await others.envelope(topic_id, partition, offset)
                if len(data) == length:
                    sound.append(data)
        _log.warning(
            "log positions %d to %d are damaged here: other nodes have %d of %d batches",
            start,
            end,
            len(sound),
            len(entries),
        )
        return b"".join(sound)

    async def _build_of(
        self,
        epoch: int | None,
        window: LocalWindow,
        ids: list[int],
        instead: Sequence[tuple[int, int, bytes]],
        granted: _Granted | None,
    ) -> _Build:
        if granted is None:
            self.recorder.require_leading(epoch)
            # A window that this node moves alone is moved whole or not at all.
            is_replica = self._disk.is_replica
            covered = await asyncio.to_thread(self.catalogue.covers) if is_replica else []
            under = {"covered": covered, "epoch": epoch}
        else:
            under = {"covered": granted.covered, "epoch": granted.number}
        async with self._disk.whole(
            window.first_lsn, (granted.duty.slots if granted else ALL_SLOTS)
        ):
            body, sizes = await asyncio.to_thread(self._body, window, ids, instead, granted)
        answer = await self._remote.call(
            "segments.build", {**sizes, **under}, *body, timeout_s=CLOUD_BUILD_TIMEOUT_S
        )
        return await asyncio.to_thread(_build_of, epoch, window, answer.members, answer.body)

    def _body(
        self,
        window: LocalWindow,
        ids: list[int],
        instead: Sequence[tuple[int, int, bytes]],
        granted: _Granted | None,
    ) -> tuple[list[Body], dict[str, int]]:
        """Topics, their states, those of subscriptions and the bytes of a window, in parts; under a grant those of its slots.

        ``instead`` are ranges of the window with the envelopes that take their place. Raises LogDamaged for a piece that cannot be read.
        """
        named, known = [], []
        for at in range(0, len(ids), _TOPICS_PER_LOCK):
            some = ids[at : at + _TOPICS_PER_LOCK]
            named += self._engine.topics_for_segment(some)
            known += self._engine.topic_states(some)
        topics = msgspec.json.encode(named)
        # Under a grant the home puts these.
        subscriptions = load_subscriptions(self._store) if granted is None else {}
        states = {
            "topics_bytes": topics,
            "states_bytes": packed_states(known),
            "subscriptions_bytes": packed_states(list(subscriptions.items())),
        }
        sizes = {name: len(value) for name, value in states.items()}
        parts = self._parts(window, instead)
        if granted is not None:
            parts = _sifted(parts, [*granted.duty.slots])
        return [*states.values(), *parts], sizes

    def _parts(
        self, window: LocalWindow, instead: Sequence[tuple[int, int, bytes]]
    ) -> Iterator[Body]:
        at = window.first_lsn
        for start, end, sound in (*instead, (window.end_lsn, window.end_lsn, b"")):
            for part in self._store.iter_log(at, start):
                if isinstance(part, Damage):
                    raise LogDamaged(
                        f"log positions {part.lsn} to {part.end_lsn}: {part.why}",
                        members={"lsn": part.lsn, "end_lsn": part.end_lsn},
                    )
                if isinstance(part, LogBytes):
                    yield part.data
            yield sound
            at = end

    async def _put(self, window: LocalWindow, built: BuiltObject) -> None:
        members = self._object_of(built)
        try:
            await self._remote.call("segments.put", members, timeout_s=_timeout_s(built))
        except ObjectNotFound:
            # The worker was started anew since the build.
            await self._rebuild(window, built)
            await self._remote.call("segments.put", members, timeout_s=_timeout_s(built))

    async def _rebuild(self, window: LocalWindow, built: BuiltObject) -> None:
        again = await self._built(window, self._current_build().granted)
        if built not in again.objects and not _is_as_of_now(built):
            raise _BuiltOtherwise(f"{built.key} became another when it was built again")

    def _object_of(self, built: BuiltObject) -> dict[str, str]:
        sha256 = "" if _is_as_of_now(built) else built.sha256.hex()
        return {"prefix": self._prefix, "key": built.key, "sha256": sha256}

    async def _is_equal(self, built: BuiltObject) -> bool:
        members = self._object_of(built)
        try:
            answer = await self._remote.call("segments.check", members, timeout_s=_timeout_s(built))
        except ObjectNotFound:
            # Started anew: it is put again, and then compared.
            return False
        return answer.members["is_equal"] is True

    async def _record(self, build: _Build) -> None:
        """Appends the manifest records, and puts what follows from them once they are durable."""
        self._unrecorded_keys.clear()
        ends = {slot: build.window.end_lsn for slot, _ in build.records}
        async with self.recording:
            # A part of the records may be all that stays, when this node does not.
            name = build.name if self._disk.is_replica else ""
            if name:
                await self.recorder.name_build(name, build.epoch)
            await self.recorder.record_slots(build.records, ends, build.epoch)
            if name:
                await self.recorder.name_build("", build.epoch)
            if build.objects:
                await self.recorder.publish_commits()

    async def _drop(self, window: LocalWindow) -> None:
        for found in self._windows.all[:1]:
            if found.first_lsn == window.first_lsn:
                lost = self._covered.lost if self._disk.is_replica else None
                await self._disk.hand_over(found, lost)
                self.moved_windows += 1
        if not self._mover.is_uploading:
            self._build = None

    # --- Reads. ---

    def _pass_over(self, cold: ColdWant) -> bool:
        """Raises a low offset over a range that is missing in the bucket, where that and all before it is over.

        The home has removed it then, and the log here says so later. False: it should be there.
        """
        topic_id, partition, *_ = cold.want
        manifest = SegmentManifest(cold.found.piece)
        ((slot, *_),) = manifest.covers
        now_ns = self._now_ns()
        for found in self.catalogue.ranges(slot, topic_id, partition):
            is_over = 0 < self._engine.kept_until(found.oldest_ns, found.expiry_ns) < now_ns
            if self._engine.is_needed(topic_id, partition, found.last + 1) and not is_over:
                return False
            if found.last >= cold.found.last:
                break
        self._engine.pass_over_cold(manifest.spans(topic_id, partition))
        return True

    # --- State. ---

    def _show_state(self) -> None:
        """What the mover says of its last step; while there is no contact, that is the reason."""
        if not self._is_open:
            return
        if self._mover.error:
            self._fail(self._mover.error)
        else:
            self._recover()

    def _fail(self, reason: str) -> None:
        if self._worker.is_stopped or self._ownership.fence_reason:
            return
        if reason != self._error:
            _log.warning("the cloud tier is degraded: %s", reason)
        self._error = reason

    def _recover(self) -> None:
        if self._error is not None:
            _log.warning("the cloud tier works again")
        self._error = None


def _sifted(parts: Iterable[Body], slots: Sequence[int]) -> Iterator[Body]:
    """The envelopes of some slots; the others need not cross to the worker process. Raises LogDamaged."""
    rest = b""
    for part in parts:
        kept, rest = sift_envelopes(rest, memoryview(part), slots)
        yield kept
    if rest:
        raise LogDamaged(f"the last envelope of a window is incomplete: {len(rest)} bytes")


def _build_of(epoch: int | None, window: LocalWindow, members: object, body: Body) -> _Build:
    found = msgspec.convert(members, _Built)
    manifests, at = [], 0
    for length in found.manifests:
        manifests.append(SegmentManifest(bytes(body[at : at + length])))
        at += length
    objects = tuple(
        BuiltObject(key, size, bytes.fromhex(digest)) for key, size, digest in found.objects
    )
    return _Build(epoch, window, slot_records(found.covers, manifests), objects)


class _Built(msgspec.Struct):
    """Members of the answer to ``segments.build``."""

    covers: list[tuple[int, int, int, int]]
    objects: list[tuple[str, int, str]]
    manifests: list[int]


async def _rung(bell: asyncio.Event, timeout_s: float) -> None:
    """Returns when a bell rings, or after some seconds."""
    try:
        async with asyncio.timeout(timeout_s):
            await bell.wait()
    except TimeoutError:
        return
    bell.clear()


def _timeout_s(built: BuiltObject) -> float:
    """Seconds for one object: the least, and what its bytes take over a slow line."""
    return CLOUD_OBJECT_TIMEOUT_S + built.size_bytes / CLOUD_OBJECT_BYTES_PER_S


def local_window(window: Window) -> LocalWindow:
    """A window as the mover sees it."""
    return LocalWindow(
        window.first_lsn,
        window.end_lsn,
        window.oldest_ns,
        window.newest_ns,
        window.cleaned_bytes,
    )


def _is_as_of_now(built: BuiltObject) -> bool:
    """Whether an object tells of topics or subscriptions as they were when it was built, and not of the window."""
    return built.key.startswith((TOPICS_PREFIX, SUBSCRIPTIONS_KEY))


def _step_name(effect: plan.Effect) -> str:
    names = {
        plan.Build: "building segments",
        plan.Put: "uploading",
        plan.Check: "reading back",
        plan.Record: "recording manifests",
        plan.Drop: "dropping a window",
        plan.List: "listing the bucket",
        plan.ListUploads: "listing unfinished uploads",
        plan.Delete: "clearing the bucket",
    }
    return names[type(effect)]
