"""The defects that the simulation must find, each a patch of one method of a core.

In: a name. Out: this process has that defect, for good. Invariant: nothing of this is in the product; the runner alone calls ``plant``.
"""

import asyncio
import dataclasses
import struct
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final

from msgspec import structs

from sprawl.broker.disk_waits import DiskWaits
from sprawl.cluster.control import state_machine
from sprawl.cluster.control.commands import SlotChange
from sprawl.cluster.control.consensus import Consensus
from sprawl.cluster.control.engine import Engine
from sprawl.cluster.control.journal import Journal
from sprawl.cluster.control.state_machine import Machine, Outcome
from sprawl.cluster.control.wire import Canvass, Frame, VoteRequest
from sprawl.cluster.replication.elections import Elections
from sprawl.cluster.replication.failover import Failover
from sprawl.cluster.replication.leadership import Leadership
from sprawl.cluster.replication.local_assignments import SlotGroup
from sprawl.cluster.replication.messages import LogPosition
from sprawl.cluster.replication.replicator import Replicator
from sprawl.cluster.replication.roles import SlotRoles
from sprawl.cluster.replication.streams import PeerStreams
from sprawl.delivery import records, spread, subscriptions
from sprawl.delivery.holders import Holders
from sprawl.delivery.live import Live
from sprawl.delivery.parts import Parts
from sprawl.delivery.shelf import Kept
from sprawl.delivery.spread import Spread
from sprawl.delivery.subscriptions import Subscriptions
from sprawl.log.cloud.building import SegmentWork
from sprawl.log.cloud.grants import Grants
from sprawl.log.cloud.host import CloudTier
from sprawl.log.cloud.mover import Listed, Mover
from sprawl.log.cloud.recorder import Recorder
from sprawl.model import slots_of
from sprawl.node import succession
from sprawl.node.succession import Succession
from sprawl.worker.work import Answer
from tests.sim import cloud, consumers, world
from tests.unit.cluster.replication import nodes

_TOOK: Final = struct.Struct("<HHIQQ")


class _Lying:
    """A log that does not say, or do, quite what it should."""

    def __init__(self, log: Any) -> None:
        object.__setattr__(self, "_log", log)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._log, name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._log, name, value)


def _lie(liar: type[_Lying]) -> None:
    """All replicators have such a log."""
    made = Replicator.__init__

    def init(self: Replicator, node_id: str, log: Any, *args: Any, **named: Any) -> None:
        made(self, node_id, liar(log), *args, **named)

    Replicator.__init__ = init  # type: ignore[method-assign]


def _count_followers(all_count: bool) -> None:
    """A leader takes the word of each holder for that of a replica, or needs none and takes its own for that of a majority."""
    duty = SlotRoles._role_in

    def counting(self: SlotRoles, *args: Any) -> Any:
        found = duty(self, *args)
        if found is None or found.kind != "lead":
            return found
        followers = tuple((peer, all_count) for peer, _ in found.followers)
        return found._replace(followers=followers)

    SlotRoles._role_in = counting  # type: ignore[method-assign]


def _newcomer_behind() -> None:
    """A node becomes a replica whatever it lacks."""
    world.clusters = ["abcd", "abcde"]

    class Generous(_Lying):
        def lacks(self, *_: Any) -> bool:
            return False

    _lie(Generous)


def _replicas_alone_follow() -> None:
    """A holder has only the slots for which it counts."""
    world.clusters = ["abcd", "abcde"]
    duty = SlotRoles._role_in

    def counted(self: SlotRoles, group: SlotGroup, comes: str) -> Any:
        return duty(self, group, comes) if self._context.me in group.replicas else None

    SlotRoles._role_in = counted  # type: ignore[method-assign]


def _confirm_before_sync() -> None:
    """A follower says that it has synced what it has in memory."""

    class Hasty(_Lying):
        def took(self, peer: int) -> bytes | None:
            said = self._log.took(peer)
            if said is None:
                return None
            entries = _TOOK.iter_unpack(said[4:])
            return bytes(said[:4]) + b"".join(
                _TOOK.pack(slot, 0, epoch, end, end) for slot, _, epoch, end, _ in entries
            )

    _lie(Hasty)


def _quorum_of_one() -> None:
    """A leader takes what it has sent for what others have in memory."""

    class Rash(_Lying):
        def feed(self, peer: int, bytes_max: int) -> bytes | None:
            runs: bytes | None = self._log.feed(peer, bytes_max)
            if runs is not None:
                said = (
                    _TOOK.pack(slot, 0, epoch, 2**63, 0) for slot, epoch, *_ in self._log.stands()
                )
                self._log.hear(peer, b"\1\3\0\0" + b"".join(said), 0)
            return runs

    _lie(Rash)


def _crash_forgotten() -> None:
    """A replica that was killed says how it stands as if it had lost nothing."""

    class Proud(_Lying):
        def doubtful(self) -> list[int]:
            return []

    _lie(Proud)


def _unlinked_forgotten() -> None:
    """Nobody waits for who has no link this moment, and may have what others have forgotten."""
    decide = Elections._decide

    def hasty(self: Elections) -> None:
        places = self._context.assignments
        self._context.assignments = dataclasses.replace(places, members=frozenset())
        decide(self)
        self._context.assignments = places

    Elections._decide = hasty  # type: ignore[method-assign]


def _void_answered() -> None:
    """Whoever waits for what was cut is not turned away."""

    class Deaf(_Lying):
        def hear(self, *args: Any) -> Any:
            heard = self._log.hear(*args)
            self._log.pass_void()
            return heard

    _lie(Deaf)


def _fencing_off() -> None:
    """Another leader begins under the epoch of the one before."""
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
    """A replica in sync leads, whether it has the log or not."""
    hear = Failover.record

    def blind(self: Failover, node_id: str, stands: Any) -> None:
        hear(self, node_id, [stand._replace(last_epoch=1, end=1) for stand in stands])

    Failover.record = blind  # type: ignore[method-assign]


def _minority_elects() -> None:
    """The word of one replica counts for all."""
    hear = Failover.record

    def hasty(self: Failover, node_id: str, stands: Any) -> None:
        known: list[LogPosition] = list(stands)
        for stand in known:
            vacancy = self._vacant.get(stand.slot)
            for name in vacancy.replicas if vacancy else ():
                hear(self, name, [stand])

    Failover.record = hasty  # type: ignore[method-assign]


def _goes_on_under_its_epoch() -> None:
    """A node that starts again takes part as if it had never been away."""
    made = Replicator.__init__

    def init(self: Replicator, *args: Any, is_rejoining: bool, **named: Any) -> None:
        made(self, *args, is_rejoining=False, **named)
        self.context.is_active = is_rejoining

    Replicator.__init__ = init  # type: ignore[method-assign]


def _committed_truncated() -> None:
    """A start leaves out the newest envelopes of the log."""
    replay = nodes.replay

    def shorter(engine: Any, data: bytes, now_ns: int) -> None:
        ends, at = [0], 0
        while at < len(data):
            at += int.from_bytes(data[at : at + 4], "little")
            ends.append(at)
        replay(engine, data[: ends[-3]] if len(ends) > 3 else data, now_ns)

    nodes.replay = shorter


def _vote_forgotten() -> None:
    """A voter does not know that it has voted in this term."""
    receive = Engine.receive

    def forgetful(self: Engine, node_id: str, frame: Frame, now_ns: int) -> None:
        if isinstance(frame, VoteRequest):
            self._raft._SyncObj__votedForNodeId = None
        receive(self, node_id, frame, now_ns)

    Engine.receive = forgetful  # type: ignore[method-assign]


def _stale_candidate_elected() -> None:
    """Whoever asks gets the vote, whatever its log lacks."""
    receive = Engine.receive

    def generous(self: Engine, node_id: str, frame: Frame, now_ns: int) -> None:
        if isinstance(frame, Canvass | VoteRequest):
            _, index, term = self._journal[-1]
            frame = structs.replace(frame, last_index=index, last_term=term)
        receive(self, node_id, frame, now_ns)

    Engine.receive = generous  # type: ignore[method-assign]


def _journal_unsynced() -> None:
    """What the agreement writes down is on the disk only 20 records later."""
    sync = Journal.sync

    def late(self: Journal) -> None:
        kept = getattr(self, "_late", [])
        kept += self._pending
        self._pending = []
        if len(kept) >= 20:
            self._pending, kept = kept, []
            sync(self)
        self._late = kept  # type: ignore[attr-defined]

    Journal.sync = late  # type: ignore[method-assign]


def _asks_once() -> None:
    """A follower says where to begin to each leader once, and never again."""
    ask = PeerStreams.request_entries

    def shy(self: PeerStreams, node_id: str) -> None:
        asked = self.__dict__.setdefault("_asked", set())
        if self._context.table is not None and (node_id, self._context.table.epoch(0)) not in asked:
            asked.add((node_id, self._context.table.epoch(0)))
            ask(self, node_id)

    PeerStreams.request_entries = shy  # type: ignore[method-assign]


def _stale_route_kept() -> None:
    """A leader goes on by the table that made it one."""
    apply = Replicator._apply

    def stubborn(self: Replicator, table: Any) -> None:
        names, me = table.members, self.context.me
        led = {
            slot
            for slot, entry in enumerate(table.entries())
            if entry[0] is not None and names[entry[0]] == me
        }
        if self.context.assignments.led.keys() <= led:
            apply(self, table)

    Replicator._apply = stubborn  # type: ignore[method-assign]


def _keeps_its_seat() -> None:
    """One of two that stops gives up what it leads, and nothing else."""
    Leadership.withdraw = Leadership.step_down  # type: ignore[assignment,method-assign]


def _goes_on_unasked() -> None:
    """One of two goes on alone whatever it lacks."""

    def rash(self: Consensus, gone: str) -> str:
        if self._engine.leader_id is None:
            self._engine.go_on_alone(gone)
        return ""

    Consensus.go_on_alone = rash  # type: ignore[method-assign]


def _removed_without_epoch() -> None:
    """Others lead what a removed node led, and it may not know."""
    without = state_machine._without

    def unfenced(entry: state_machine.Entry, place: int) -> state_machine.Entry:
        leader, _, replicas, in_sync = without(entry, place)
        return leader, entry[1], replicas, in_sync

    state_machine._without = unfenced


def _moved_unverified() -> None:
    """What was put into the cloud counts as being there, whatever the store made of it."""
    cloud.share = 1
    SegmentWork.check = lambda *_: Answer({"is_equal": True})  # type: ignore[method-assign]


def _bucket_left() -> None:
    """A new home leaves in the bucket what the one before had put and not recorded."""
    cloud.share = 1
    cleared = Recorder.cleared

    async def careless(self: Recorder) -> Listed:
        return dataclasses.replace(await cleared(self), objects=())

    Recorder.cleared = careless  # type: ignore[method-assign]


def _grant_outlives() -> None:
    """Who led a slot has its build recorded, although another node leads it and has built the same."""
    cloud.share = 1
    Grants._leads = lambda *_: True  # type: ignore[method-assign]
    CloudTier._require_granted = lambda *_: None  # type: ignore[method-assign]


def _windows_passed() -> None:
    """Who gets more slots goes on with the window that it has come to."""
    cloud.share = 1
    assign = Mover._assign

    def going_on(self: Mover) -> None:
        moved_lsn = self._moved_lsn
        assign(self)
        self._moved_lsn = moved_lsn

    Mover._assign = going_on  # type: ignore[method-assign]


def _uploads_cleared() -> None:
    """The home removes what other nodes are putting."""
    cloud.share = 1
    Grants.names = property(lambda _: set())  # type: ignore[assignment,method-assign]


def _ack_before_commit() -> None:
    """What is said to a subscription is answered once it is appended."""
    consumers.every = 1
    when_synced = DiskWaits.when_synced

    def hasty(self: DiskWaits, mark: int, callback: Callable[[bool], None], **named: bool) -> None:
        when_synced(self, mark, lambda _: None, **named)
        callback(True)

    DiskWaits.when_synced = hasty  # type: ignore[method-assign]


def _ack_unwritten() -> None:
    """What is settled is written once a second, as what was only given is."""
    consumers.every = 1

    def never(_self: Subscriptions, _live: Live) -> "asyncio.Future[None]":
        written = asyncio.get_running_loop().create_future()
        written.set_result(None)
        return written

    Subscriptions.write_soon = never  # type: ignore[assignment,method-assign]


def _progress_not_restored() -> None:
    """The next leader of a subscription knows what it is, and not how far it came."""
    consumers.every = 1
    take_over = Subscriptions.take_over

    def anew(
        self: Subscriptions, slots: Iterable[int], found: Mapping[bytes, bytes], **named: bool
    ) -> list[str]:
        rest = {key: value for key, value in found.items() if not records.progress_place(key)}
        return take_over(self, slots, rest, **named)

    Subscriptions.take_over = anew  # type: ignore[method-assign]


def _served_from_windows() -> None:
    """A slot is served without its committed records that no window has."""
    consumers.every = 1
    Succession._unsealed = lambda _: {}  # type: ignore[assignment,method-assign]


def _earlier_not_copied() -> None:
    """Records of earlier versions are served, and not written to their slot."""
    consumers.every = 1
    succession.with_earlier = lambda _slot, own, earlier, _records: own or earlier  # type: ignore[attr-defined,assignment]


def _in_flight_settled() -> None:
    """Who gives a subscription away takes what is in flight for done."""
    consumers.every = 1
    give_up = Subscriptions.give_up

    def tidy(self: Subscriptions, slots: Collection[int]) -> list[str]:
        for live in self.lives:
            if live.scope & slots_of(slots) if live.revision else live.slot in slots:
                for consumer, _, _ in live.native.shares():
                    live.native.ack_all(consumer)
        return give_up(self, slots)

    Subscriptions.give_up = tidy  # type: ignore[method-assign]


def _leases_unwritten() -> None:
    """Who gives a subscription away writes what was settled, and not what it has given since."""
    consumers.every = 1
    give_up, write = Subscriptions.give_up, subscriptions.write_progress  # type: ignore[attr-defined]

    def hasty(self: Subscriptions, slots: Collection[int]) -> list[str]:
        self._write()
        subscriptions.write_progress = lambda *_: None  # type: ignore[attr-defined]
        names = give_up(self, slots)
        subscriptions.write_progress = write  # type: ignore[attr-defined]
        return names

    Subscriptions.give_up = hasty  # type: ignore[method-assign]


def _order_not_restored() -> None:
    """A subscription that is taken up again gives messages whatever their keys are."""
    consumers.every = 1
    new_native = subscriptions.new_native  # type: ignore[attr-defined]
    made: set[int] = set()

    def unordered(engine: Any, seal: Any, number: int, slot: Any, config: Any, *more: Any) -> Any:
        if number in made:
            config = dataclasses.replace(config, order="none")
        made.add(number)
        return new_native(engine, seal, number, slot, config, *more)

    subscriptions.new_native = unordered  # type: ignore[attr-defined,assignment]


def _starts_win() -> None:
    """Of two records of one revision that in the slot of the name counts."""
    consumers.every = 1
    Kept.rank = lambda self, name_slot: (self.revision, self.slot == name_slot)  # type: ignore[method-assign]


def _revision_ignored() -> None:
    """The record of a partition counts, also where a later revision begins anew there."""
    consumers.every = 1
    Kept.rank = lambda self, name_slot: (self.slot != name_slot, bool(self.revision))  # type: ignore[method-assign]


def _part_answers_early() -> None:
    """A part answers a verdict or a seek before that is committed."""
    consumers.every = 1

    async def hasty(_self: Spread, _written: object) -> None:
        pass

    Spread._last = hasty  # type: ignore[assignment,method-assign]


def _parts_unused() -> None:
    """A slot that has nothing but the progress of parts is taken for one without records."""
    consumers.every = 1
    go_on = Succession._go_on

    def forgetful(self: Succession, told: succession.Told) -> None:
        for key, value in told:
            slot, rest = records.split_key(key)
            is_new = slot not in self._used
            go_on(self, [(key, value)])
            if is_new and slot is not None and rest[:1] in (b"q", b"l"):
                self._used.remove(slot)

    Succession._go_on = forgetful  # type: ignore[method-assign]


def _leases_not_inherited() -> None:
    """The next leader of a partition gives at once what is in flight."""
    consumers.every = 1
    spread._inherits = lambda *_: False  # type: ignore[assignment]


def _part_not_asked_again() -> None:
    """A head does not come back to a part when a lease is over there."""
    consumers.every = 1
    Parts._note_due = lambda *_: None  # type: ignore[method-assign]


def _shares_ignored() -> None:
    """What a stream has at other nodes does not count against its credit."""
    consumers.every = 1
    Parts.owed = lambda *_: (0, 0)  # type: ignore[method-assign]


def _holders_left_behind() -> None:
    """Retention does not hear how far the parts have come."""
    consumers.every = 1
    follow = Holders.follow

    def deaf(self: Holders, kept: Kept, **named: bool) -> None:
        if not kept.revision:
            follow(self, kept, **named)

    Holders.follow = deaf  # type: ignore[method-assign]


BUGS: Final[dict[str, Callable[[], None]]] = {
    "answer-before-quorum": partial(_count_followers, False),
    "followers-count": partial(_count_followers, True),
    "newcomer-behind": _newcomer_behind,
    "replicas-alone-follow": _replicas_alone_follow,
    "confirm-before-sync": _confirm_before_sync,
    "quorum-of-one": _quorum_of_one,
    "crash-forgotten": _crash_forgotten,
    "unlinked-forgotten": _unlinked_forgotten,
    "void-answered": _void_answered,
    "fencing-off": _fencing_off,
    "shortest-elected": _shortest_elected,
    "minority-elects": _minority_elects,
    "goes-on-under-its-epoch": _goes_on_under_its_epoch,
    "committed-truncated": _committed_truncated,
    "vote-forgotten": _vote_forgotten,
    "stale-candidate-elected": _stale_candidate_elected,
    "journal-unsynced": _journal_unsynced,
    "asks-once": _asks_once,
    "stale-route-kept": _stale_route_kept,
    "keeps-its-seat": _keeps_its_seat,
    "goes-on-unasked": _goes_on_unasked,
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
    "earlier-not-copied": _earlier_not_copied,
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


# Found in one of the first seeds, whatever these are.
COMMON: Final = (
    "answer-before-quorum",
    "confirm-before-sync",
    "fencing-off",
    "journal-unsynced",
    "asks-once",
    "starts-win",
)


def plant(name: str) -> None:
    """Patches one defect into this process; KeyError for an unknown one."""
    BUGS[name]()
