"""Bugs that the simulation must detect, each injected by patching production code.

``plant`` changes the process permanently, so call it only in a dedicated process.
"""

import asyncio
import dataclasses
import struct
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final

from msgspec import structs

from sprawl.broker.disk_waits import DiskWaits
from sprawl.cloud.cleanup.janitor import Janitor
from sprawl.cloud.plan.permits import Permits
from sprawl.cloud.plan.planner import Listed, UploadPlanner
from sprawl.cloud.upload.coordinator_client import CoordinatorClient
from sprawl.cloud.upload.worker import SegmentBuildHandlers
from sprawl.cluster.control import state_machine
from sprawl.cluster.control.commands import SlotChange
from sprawl.cluster.control.consensus import Consensus
from sprawl.cluster.control.engine import Engine
from sprawl.cluster.control.journal import Journal
from sprawl.cluster.control.state_machine import Machine, Outcome
from sprawl.cluster.control.wire import Frame, PreVoteRequest, VoteRequest
from sprawl.cluster.replication.failover import Failover
from sprawl.cluster.replication.leadership.elections import Elections
from sprawl.cluster.replication.leadership.policy import Leadership
from sprawl.cluster.replication.messages import ACK_HEADER, LogPosition
from sprawl.cluster.replication.replicator import Replicator
from sprawl.cluster.replication.roles import SlotRoles
from sprawl.cluster.replication.streams import PeerStreams
from sprawl.delivery.record_feed import CommittedRecords, RecordFeed
from sprawl.delivery.shards import lifecycle
from sprawl.delivery.shards.retention_holds import RetentionHolds
from sprawl.delivery.shards.service import LocalShards
from sprawl.delivery.state import records
from sprawl.delivery.state.inactive_shards import SavedProgress
from sprawl.delivery.state.reader import RecordReader
from sprawl.delivery.subscriptions import factory, progress_writer
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.delivery.subscriptions.loader import SubscriptionLoader
from sprawl.delivery.subscriptions.remote_shards import RemoteShards
from sprawl.model import slots_of
from sprawl.worker.work import Response
from tests.sim import cloud, consumers
from tests.support.fakes import replication_nodes as nodes
from tests.support.patching import patch_existing

_APPEND_HEADER: Final = b"\1\1\0\0"
_TOOK: Final = struct.Struct("<HHIQQ")


class LogProxy:
    """A proxy for the native log. Subclasses override methods to inject a bug."""

    def __init__(self, log: Any) -> None:
        object.__setattr__(self, "_log", log)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._log, name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._log, name, value)


def wrap_logs(proxy: type[LogProxy]) -> None:
    """Wrap the log of every replicator in the given proxy class."""
    made = Replicator.__init__

    def init(self: Replicator, node_id: str, log: Any, *args: Any, **named: Any) -> None:
        made(self, node_id, proxy(log), *args, **named)

    Replicator.__init__ = init  # type: ignore[method-assign]


def _count_followers(all_count: bool) -> None:
    """Count the acks of all followers toward the quorum, or of none."""
    leader_role = SlotRoles._leader_role

    def counting(self: SlotRoles, *args: Any) -> Any:
        found = leader_role(self, *args)
        return found._replace(followers=tuple((peer, all_count) for peer, _ in found.followers))

    SlotRoles._leader_role = counting  # type: ignore[method-assign]


def _confirm_before_sync() -> None:
    """A follower reports entries as synced while they are only in memory."""
    send = PeerStreams._send

    def buggy(self: PeerStreams, peer: int, channel: int, body: bytes) -> None:
        if body.startswith(ACK_HEADER):
            entries = _TOOK.iter_unpack(body[len(ACK_HEADER) :])
            body = ACK_HEADER + b"".join(
                _TOOK.pack(slot, 0, epoch, end, end) for slot, _, epoch, end, _ in entries
            )
        send(self, peer, channel, body)

    PeerStreams._send = buggy  # type: ignore[method-assign]


def _quorum_of_one() -> None:
    """A leader treats sent entries as received."""
    send = PeerStreams._send

    def buggy(self: PeerStreams, peer: int, channel: int, body: bytes) -> None:
        if body.startswith(_APPEND_HEADER):
            positions = self._log.positions()
            acks = (_TOOK.pack(slot, 0, epoch, 2**63, 0) for slot, epoch, *_ in positions)
            self._log.handle_message(peer, ACK_HEADER + b"".join(acks), 0)
        send(self, peer, channel, body)

    PeerStreams._send = buggy  # type: ignore[method-assign]


def _crash_forgotten() -> None:
    """A crashed replica does not report that it may have lost entries."""

    class BuggyLog(LogProxy):
        def possibly_incomplete_slots(self) -> list[int]:
            return []

    wrap_logs(BuggyLog)


def _unlinked_forgotten() -> None:
    """An unclean election does not wait for live replicas that are briefly disconnected."""
    decide = Elections._elect

    def buggy(self: Elections) -> None:
        assignments = self._context.assignments
        self._context.assignments = dataclasses.replace(assignments, members=frozenset())
        decide(self)
        self._context.assignments = assignments

    Elections._elect = buggy  # type: ignore[method-assign]


def _truncated_acked() -> None:
    """Publishes whose entries were truncated are acknowledged instead of failed."""
    handle_events = Replicator.handle_events

    def buggy(self: Replicator) -> None:
        self._log.clear_void_mark()
        handle_events(self)

    Replicator.handle_events = buggy  # type: ignore[method-assign]


def _fencing_off() -> None:
    """A new leader reuses its predecessor's epoch."""
    change = Machine._change_slots

    def unfenced(self: Machine, nodes: Sequence[str], changes: Sequence[SlotChange]) -> Outcome:
        before = self.state.slots
        outcome = change(self, nodes, changes)
        vacant = {change.slot for change in changes if change.leader is None}
        self.state.slots = [
            (leader, before[slot][1] if slot in vacant else epoch, replicas, in_sync)
            for slot, (leader, epoch, replicas, in_sync) in enumerate(self.state.slots)
        ]
        return outcome

    Machine._change_slots = unfenced  # type: ignore[method-assign]


def _shortest_elected() -> None:
    """Elections ignore log positions."""
    hear = Failover.record

    def buggy(self: Failover, node_id: str, stands: Any) -> None:
        hear(self, node_id, [position._replace(last_epoch=1, end=1) for position in stands])

    Failover.record = buggy  # type: ignore[method-assign]


def _minority_elects() -> None:
    """One replica's position report counts for all replicas."""
    hear = Failover.record

    def buggy(self: Failover, node_id: str, stands: Any) -> None:
        known: list[LogPosition] = list(stands)
        for position in known:
            vacancy = self._vacant.get(position.slot)
            for name in vacancy.replicas if vacancy else ():
                hear(self, name, [position])

    Failover.record = buggy  # type: ignore[method-assign]


def _epoch_reused() -> None:
    """A restarted node keeps leading in its old epoch."""
    made = Replicator.__init__

    def init(self: Replicator, *args: Any, is_rejoining: bool, **named: Any) -> None:
        made(self, *args, is_rejoining=False, **named)
        self.context.is_active = is_rejoining

    Replicator.__init__ = init  # type: ignore[method-assign]


def _committed_truncated() -> None:
    """Recovery drops the last two log entries."""
    replay = nodes.replay

    def shorter(engine: Any, data: bytes, now_ns: int) -> None:
        ends, at = [0], 0
        while at < len(data):
            at += int.from_bytes(data[at : at + 4], "little")
            ends.append(at)
        replay(engine, data[: ends[-3]] if len(ends) > 3 else data, now_ns)

    nodes.replay = shorter


def _vote_forgotten() -> None:
    """A Raft voter can vote twice in one term."""
    receive = Engine.receive

    def buggy(self: Engine, node_id: str, frame: Frame, now_ns: int) -> None:
        if isinstance(frame, VoteRequest):
            self._raft._SyncObj__votedForNodeId = None
        receive(self, node_id, frame, now_ns)

    Engine.receive = buggy  # type: ignore[method-assign]


def _stale_candidate_elected() -> None:
    """Raft votes are granted to candidates with outdated logs."""
    receive = Engine.receive

    def buggy(self: Engine, node_id: str, frame: Frame, now_ns: int) -> None:
        if isinstance(frame, PreVoteRequest | VoteRequest):
            _, index, term = self._journal[-1]
            frame = structs.replace(frame, last_index=index, last_term=term)
        receive(self, node_id, frame, now_ns)

    Engine.receive = buggy  # type: ignore[method-assign]


def _journal_unsynced() -> None:
    """The Raft journal is synced only every 20 records."""
    sync = Journal.sync

    def late(self: Journal) -> None:
        kept = getattr(self, "_late", [])
        kept += self._pending_records
        self._pending_records = []
        if len(kept) >= 20:
            self._pending_records, kept = kept, []
            sync(self)
        self._late = kept  # type: ignore[attr-defined]

    Journal.sync = late  # type: ignore[method-assign]


def _fetch_not_retried() -> None:
    """A follower never retries a fetch request."""
    ask = PeerStreams.request_entries

    def buggy(self: PeerStreams, node_id: str) -> None:
        asked = self.__dict__.setdefault("_asked", set())
        if self._context.table is not None and (node_id, self._context.table.epoch(0)) not in asked:
            asked.add((node_id, self._context.table.epoch(0)))
            ask(self, node_id)

    PeerStreams.request_entries = buggy  # type: ignore[method-assign]


def _stale_route_kept() -> None:
    """A leader ignores slot tables that depose it."""
    apply = Replicator._apply_slot_table

    def buggy(self: Replicator, table: Any) -> None:
        names, me = table.members, self.context.me
        led = {
            slot
            for slot, entry in enumerate(table.entries())
            if entry[0] is not None and names[entry[0]] == me
        }
        if self.context.assignments.led.keys() <= led:
            apply(self, table)

    Replicator._apply_slot_table = buggy  # type: ignore[method-assign]


def _withdrawal_skipped() -> None:
    """One of two nodes steps down at shutdown but remains a replica."""
    Leadership.withdraw = Leadership.step_down  # type: ignore[assignment,method-assign]


def _forced_removal_unchecked() -> None:
    """A forced removal skips the check for missing messages."""

    def buggy(self: Consensus, _gone: str) -> str:
        if self._engine.leader_id is None:
            self._engine.force_sole_voter()
        return ""

    Consensus.force_sole_voter = buggy  # type: ignore[method-assign]


def _removed_without_epoch() -> None:
    """Removing a replica does not start a new epoch."""
    without = state_machine._without_replica

    def unfenced(entry: state_machine.Entry, place: int) -> state_machine.Entry:
        leader, _, replicas, in_sync = without(entry, place)
        return leader, entry[1], replicas, in_sync

    state_machine._without_replica = unfenced
    # The placement change would start one too.
    Machine._advance_epochs = lambda self: self._set_table(self.state.slots) or 0  # type: ignore[method-assign]


def _moved_unverified() -> None:
    """Uploaded objects are not verified."""
    cloud.share = 1
    SegmentBuildHandlers.check = lambda *_: Response({"is_equal": True})  # type: ignore[method-assign]


def _bucket_left() -> None:
    """A new coordinator does not delete orphaned objects."""
    cloud.share = 1
    cleared = Janitor.clean_up

    async def buggy(self: Janitor) -> Listed:
        return dataclasses.replace(await cleared(self), objects=())

    Janitor.clean_up = buggy  # type: ignore[method-assign]


def _grant_outlives() -> None:
    """A deposed leader can still commit its upload, duplicating its successor's."""
    cloud.share = 1
    Permits._leads_all_slots = lambda *_: True  # type: ignore[method-assign]
    CoordinatorClient.require_valid = lambda *_: None  # type: ignore[method-assign]


def _windows_passed() -> None:
    """A leader that gains slots does not revisit the log segments it has already uploaded."""
    cloud.share = 1
    assign = UploadPlanner._restart_for_new_slots

    def going_on(self: UploadPlanner) -> None:
        moved_lsn = self._uploaded_lsn
        assign(self)
        self._uploaded_lsn = moved_lsn

    UploadPlanner._restart_for_new_slots = going_on  # type: ignore[method-assign]


def _uploads_cleared() -> None:
    """The coordinator deletes the objects of uploads in progress."""
    cloud.share = 1
    Permits.names = property(lambda _: set())  # type: ignore[assignment,method-assign]


def _ack_before_commit() -> None:
    """Subscription requests are confirmed before they are committed."""
    consumers.every = 1
    when_synced = DiskWaits.when_synced

    def buggy(self: DiskWaits, mark: int, callback: Callable[[bool], None], **named: bool) -> None:
        when_synced(self, mark, lambda _: None, **named)
        callback(True)

    DiskWaits.when_synced = buggy  # type: ignore[method-assign]


def _ack_unwritten() -> None:
    """Consumer acks are confirmed without waiting for the progress write."""
    consumers.every = 1

    def never(
        _self: progress_writer.ProgressWriter, _live: LiveSubscription
    ) -> "asyncio.Future[None]":
        written = asyncio.get_running_loop().create_future()
        written.set_result(None)
        return written

    progress_writer.ProgressWriter.write_soon = never  # type: ignore[assignment,method-assign]


def _progress_not_restored() -> None:
    """A subscription's new owner loads its configuration but not its progress."""
    consumers.every = 1
    take_over = SubscriptionLoader.take_over

    def buggy(
        self: SubscriptionLoader, slots: Iterable[int], found: Mapping[bytes, bytes], **named: bool
    ) -> list[str]:
        rest = {
            key: value
            for key, value in found.items()
            if not records.parse_unsharded_progress_key(key)
        }
        return take_over(self, slots, rest, **named)

    SubscriptionLoader.take_over = buggy  # type: ignore[method-assign]


def _served_from_windows() -> None:
    """A new leader ignores committed subscription records that are not sealed yet."""
    consumers.every = 1
    RecordReader._unsealed_records = lambda _: {}  # type: ignore[assignment,method-assign]


def _in_flight_settled() -> None:
    """A node acks all in-flight messages when it releases a subscription."""
    consumers.every = 1
    give_up = SubscriptionLoader.give_up

    def buggy(self: SubscriptionLoader, slots: Collection[int]) -> list[str]:
        for live in self._table.loaded_subscriptions:
            if live.scope & slots_of(slots) if live.revision else live.slot in slots:
                for consumer, _, _ in live.native.in_flight_by_consumer():
                    live.native.ack_all(consumer)
        return give_up(self, slots)

    SubscriptionLoader.give_up = buggy  # type: ignore[method-assign]


def _leases_unwritten() -> None:
    """A node does not write its latest leases when it releases a subscription."""
    consumers.every = 1
    give_up, write = SubscriptionLoader.give_up, progress_writer.write_progress  # type: ignore[attr-defined]

    def buggy(self: SubscriptionLoader, slots: Collection[int]) -> list[str]:
        self._writer.flush()
        progress_writer.write_progress = lambda *_: None  # type: ignore[attr-defined]
        names = give_up(self, slots)
        progress_writer.write_progress = write  # type: ignore[attr-defined]
        return names

    SubscriptionLoader.give_up = buggy  # type: ignore[method-assign]


def _order_not_restored() -> None:
    """A reloaded subscription loses key ordering."""
    consumers.every = 1
    new_native_subscription = factory.new_native_subscription
    made: set[int] = set()

    def unordered(engine: Any, seal: Any, number: int, slot: Any, config: Any, *more: Any) -> Any:
        if number in made:
            config = dataclasses.replace(config, order="none")
        made.add(number)
        return new_native_subscription(engine, seal, number, slot, config, *more)

    factory.new_native_subscription = unordered  # type: ignore[assignment]


def _starts_win() -> None:
    """Within one revision, the owner's start record overrides a shard's progress."""
    consumers.every = 1
    SavedProgress.rank = lambda self, name_slot: (self.revision, self.slot == name_slot)  # type: ignore[method-assign]


def _revision_ignored() -> None:
    """A shard's progress overrides a later revision that resets it."""
    consumers.every = 1
    SavedProgress.rank = lambda self, name_slot: (self.slot != name_slot, bool(self.revision))  # type: ignore[method-assign]


def _part_answers_early() -> None:
    """A shard confirms an ack or a seek before it is committed."""
    consumers.every = 1

    async def buggy(_self: LocalShards, *_: object) -> list[object]:
        return []

    LocalShards.await_commit = buggy  # type: ignore[assignment,method-assign]


def _parts_unused() -> None:
    """A slot that contains only shard progress is treated as empty."""
    consumers.every = 1
    go_on = RecordFeed._apply

    def buggy(self: RecordFeed, committed: CommittedRecords) -> None:
        for key, value in committed:
            slot, rest = records.split_key(key)
            is_new = slot not in self.used_slots
            go_on(self, [(key, value)])
            if is_new and slot is not None and rest[:1] in (b"q", b"l"):
                self.used_slots.remove(slot)

    RecordFeed._apply = buggy  # type: ignore[method-assign]


def _leases_not_inherited() -> None:
    """A partition's new leader redelivers in-flight messages immediately."""
    consumers.every = 1
    lifecycle._inherits_leases = lambda *_: False  # type: ignore[assignment]


def _part_not_asked_again() -> None:
    """The owner does not poll a shard again when a lease expires there."""
    consumers.every = 1
    RemoteShards._schedule_poll = lambda *_: None  # type: ignore[method-assign]


def _shares_ignored() -> None:
    """Messages in flight on other nodes do not count against a stream's credit."""
    consumers.every = 1
    RemoteShards.in_flight = lambda *_: (0, 0)  # type: ignore[method-assign]


def _holders_left_behind() -> None:
    """Retention holds do not follow the progress of shards."""
    consumers.every = 1
    follow = RetentionHolds.apply_progress

    def buggy(self: RetentionHolds, kept: SavedProgress, **named: bool) -> None:
        if not kept.revision:
            follow(self, kept, **named)

    RetentionHolds.apply_progress = buggy  # type: ignore[method-assign]


BUGS: Final[dict[str, Callable[[], None]]] = {
    "answer-before-quorum": partial(_count_followers, False),
    "followers-count": partial(_count_followers, True),
    "confirm-before-sync": _confirm_before_sync,
    "quorum-of-one": _quorum_of_one,
    "crash-forgotten": _crash_forgotten,
    "unlinked-forgotten": _unlinked_forgotten,
    "truncated-acked": _truncated_acked,
    "fencing-off": _fencing_off,
    "shortest-elected": _shortest_elected,
    "minority-elects": _minority_elects,
    "epoch-reused": _epoch_reused,
    "committed-truncated": _committed_truncated,
    "vote-forgotten": _vote_forgotten,
    "stale-candidate-elected": _stale_candidate_elected,
    "journal-unsynced": _journal_unsynced,
    "fetch-not-retried": _fetch_not_retried,
    "stale-route-kept": _stale_route_kept,
    "withdrawal-skipped": _withdrawal_skipped,
    "forced-removal-unchecked": _forced_removal_unchecked,
    "removed-without-epoch": _removed_without_epoch,
    "moved-unverified": _moved_unverified,
    "bucket-left": _bucket_left,
    "grant-outlives": _grant_outlives,
    "windows-passed": _windows_passed,
    "uploads-cleared": _uploads_cleared,
    "ack-before-commit": _ack_before_commit,
    "ack-unwritten": _ack_unwritten,
    "progress-not-restored": _progress_not_restored,
    "served-from-windows": _served_from_windows,
    "in-flight-settled": _in_flight_settled,
    "leases-unwritten": _leases_unwritten,
    "order-not-restored": _order_not_restored,
    "starts-win": _starts_win,
    "revision-ignored": _revision_ignored,
    "part-answers-early": _part_answers_early,
    "parts-unused": _parts_unused,
    "leases-not-inherited": _leases_not_inherited,
    "part-not-asked-again": _part_not_asked_again,
    "shares-ignored": _shares_ignored,
    "holders-left-behind": _holders_left_behind,
}


# Bugs that almost any short range of seeds detects.
COMMON: Final = (
    "answer-before-quorum",
    "confirm-before-sync",
    "fencing-off",
    "journal-unsynced",
    "fetch-not-retried",
    "starts-win",
)


def plant(name: str, *, is_control: bool = False) -> None:
    """Inject a bug into this process. Raise KeyError for an unknown name.

    With ``is_control``, keep only the simulator's settings that the bug changes.
    """
    changes = patch_existing(BUGS[name], globals())
    for target, attribute, original in changes if is_control else ():
        if target not in (cloud, consumers):
            setattr(target, attribute, original)
