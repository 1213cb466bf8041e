"""The state that all nodes agree on, and what each command makes of it.

In: the bytes of commands in the order of the journal. Out: an ``Outcome`` each, and the state.
Invariants: ``apply`` is total, so that no command holds up those behind it; equal bytes give equal
states everywhere; a command that is refused changes nothing; the epoch of a slot only grows and has
one leader at most. No clock, file or randomness. Source: docs/design/control.md.
"""

import logging
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from itertools import chain
from operator import itemgetter
from typing import Final, Literal

import msgspec
from msgspec import Struct, structs

from sprawl.cluster.control.commands import (
    FEATURE_HOLDERS,
    BeginFailover,
    Boot,
    ChangeSlots,
    Command,
    Found,
    Join,
    Leave,
    Look,
    Mark,
    Member,
    PutKey,
    SetFeatureLevel,
    SetInSync,
    SigningKey,
    SlotChange,
    TakeLeadership,
    decode_request,
)
from sprawl.limits import (
    CONTROL_OUTCOMES_MAX,
    CONTROL_VOTERS_MAX,
    MEMBERS_COUNT_MAX,
    SIGNING_KEYS_MAX,
    SLOTS_COUNT,
)
from sprawl.model import start_of

Code = Literal[
    "ok",
    "invalid",
    "already_founded",
    "not_founded",
    "unknown_member",
    "stale_boot",
    "stale_epoch",
    "last_replica",
    "too_many",
    "conflict",
    "unsupported",
]
"""``ok``, or why nothing changed."""

Entry = tuple[int | None, int, list[int], int]
"""Leader, epoch, replicas and their bits in sync, as ``SlotTable`` takes them; never changed in
place."""


class Outcome(Struct, frozen=True, array_like=True):
    """What became of a command; ``detail`` names what was in its way, ``count`` what it changed."""

    code: Code
    detail: str = ""
    count: int = 0

    @property
    def is_ok(self) -> bool:
        """Whether it was done."""
        return self.code == "ok"


class State(Struct, array_like=True):
    """All that is agreed on; slots mean members by their place in ``nodes``, "" is a free one."""

    cluster_id: str = ""
    members: dict[str, Member] = {}
    nodes: list[str] = []
    slots: list[Entry] = []
    table_epoch: int = 0
    feature_level: int = 1
    keys: tuple[SigningKey, ...] = ()
    outcomes: list[tuple[bytes, Outcome]] = []


_encoder: Final = msgspec.msgpack.Encoder()
_decoder: Final = msgspec.msgpack.Decoder(State)
_REPLICAS: Final = itemgetter(2)
_INVALID: Final = Outcome("invalid", "no command of this version")
DEFECT: Final = Outcome("invalid", "the command met a defect; the log of each voter says which")
"""Of a command whose handler raised."""

_log: Final = logging.getLogger("sprawl.cluster.control")


class Machine:
    """Applies commands; ``revision`` grows with each that changed something."""

    def __init__(self) -> None:
        self.state = State()
        self.revision = 0
        self._outcomes: OrderedDict[bytes, Outcome] = OrderedDict()

    def apply(self, data: bytes) -> tuple[bytes, Outcome]:
        """The key and outcome of a command; one that was applied before has the outcome of then."""
        request = decode_request(data)
        if request is None:
            return b"", _INVALID
        known = self._outcomes.get(request.key)
        if known is not None:
            return request.key, known
        outcome = self._change_or_undo(request.command)
        if outcome.is_ok and not isinstance(request.command, Look):
            self.revision += 1
        self._outcomes[request.key] = outcome
        if len(self._outcomes) > CONTROL_OUTCOMES_MAX:
            self._outcomes.popitem(last=False)
        return request.key, outcome

    def outcome(self, key: bytes) -> Outcome | None:
        """What became of a command, while it is remembered."""
        return self._outcomes.get(key)

    def encode(self) -> bytes:
        """The whole state, outcomes included."""
        return _encoder.encode(structs.replace(self.state, outcomes=list(self._outcomes.items())))

    def restore(self, data: bytes) -> None:
        """Takes over what ``encode`` gave. Raises ValueError, and then changes nothing."""
        state = decode_state(data)
        self._outcomes = OrderedDict(state.outcomes)
        self.state = structs.replace(state, outcomes=[])
        self.revision += 1

    def objection(self, node_id: str) -> str:
        """Why a node cannot leave, by this state; empty when it can, or has. This state may not be used after that."""
        outcome = self._leave(node_id)
        return "" if outcome.is_ok or outcome.code == "unknown_member" else outcome.detail

    def voters(self) -> list[str]:
        """The members that shall vote: those that hold slots, by seat when they are too many.

        Three of four do: two that are lost would be too many of four, and need not be of three.
        """
        held = set(chain.from_iterable(map(_REPLICAS, self.state.slots)))
        count = min(len(held), CONTROL_VOTERS_MAX)
        if count > 2:
            count -= 1 - count % 2
        return sorted(self.state.nodes[place] for place in sorted(held)[:count])

    def _change_or_undo(self, command: Command) -> Outcome:
        """A committed entry that raised would end all nodes, and each again at every start."""
        # Handlers replace fields, and change nothing in place.
        before = structs.replace(self.state)
        try:
            return self._change(command)
        except MemoryError:
            # Of this node alone: the others do the command, so it must not go on without.
            raise
        except Exception:  # noqa: BLE001 # the same on all nodes, as all else here
            _log.exception("a command of the agreement met a defect, and is refused")
            self.state = before
            return DEFECT

    def _change(self, command: Command) -> Outcome:
        if isinstance(command, Look):
            return Outcome("ok")
        if isinstance(command, Found):
            return self._found(command)
        if not self.state.cluster_id:
            return Outcome("not_founded", "this node is in no cluster yet")
        match command:
            case Join(member) | Boot(member):
                return self._start(member, is_new=isinstance(command, Join))
            case Leave(node_id):
                return self._leave(node_id)
            case ChangeSlots(nodes, changes):
                return self._change_slots(nodes, changes)
            case BeginFailover(node_id):
                return self._begin_failover(node_id)
            case TakeLeadership(node_id, slots):
                return self._take_leadership(node_id, slots)
            case SetInSync(slots):
                return self._set_in_sync(slots)
            case PutKey(key):
                return self._put_key(key)
            case SetFeatureLevel(level):
                return self._set_feature_level(level)
            case Mark(node_id, state):
                return self._mark(node_id, state)

    def _found(self, command: Found) -> Outcome:
        state = self.state
        if state.cluster_id:
            return Outcome("already_founded", f"this is cluster {state.cluster_id}")
        member = structs.replace(command.member, state="active")
        state.cluster_id = command.cluster_id
        state.members = {member.node_id: member}
        state.nodes = [member.node_id]
        state.slots = [(0, command.epoch, [0], 1)] * SLOTS_COUNT
        state.table_epoch += 1
        state.keys = (command.key,)
        return Outcome("ok")

    def _start(self, member: Member, *, is_new: bool) -> Outcome:
        state = self.state
        known = state.members.get(member.node_id)
        if known is None:
            if not is_new:
                return _unknown(member.node_id)
            if len(state.members) >= MEMBERS_COUNT_MAX:
                return Outcome("too_many", f"{len(state.members)} members are the most")
        if member.feature_level < state.feature_level:
            return Outcome(
                "unsupported",
                f"the cluster writes level {state.feature_level}, the node can do "
                f"{member.feature_level}",
            )
        is_held = known is not None and bool(self._slots_of(member.node_id))
        if known is None or (is_new and not is_held):
            # It had nothing that it could have lost.
            pass
        elif is_new and state.feature_level >= FEATURE_HOLDERS:
            # However often it was started since. Older versions look at the starts alone: there whoever takes it in refuses it.
            return Outcome("stale_boot", lost_disk(member.node_id))
        elif member.boot_count < known.boot_count:
            return Outcome(
                "stale_boot",
                f"start {start_of(member.boot_count)} of {member.node_id} follows start "
                f"{start_of(known.boot_count)}: its disk is an old one",
            )
        elif member.boot_count == known.boot_count and _place(member) != _place(known):
            return Outcome("stale_boot", f"{member.node_id} runs at {known.host}:{known.port}")
        started = structs.replace(member, state="active")
        state.members = {**state.members, member.node_id: started}
        if member.node_id not in state.nodes:
            self._seat(member.node_id)
        return Outcome("ok", count=self._fence(member.node_id) if is_new else 0)

    def _fence(self, node_id: str) -> int:
        """Begins the next epoch of all slots, for a node that has none of them and may have lost its log.

        What it said before of its log counts for nothing from then on, nor do changes that were asked for
        because of it. Gives how many slots; older versions follow nothing that they could have lost.
        """
        if self.state.feature_level < FEATURE_HOLDERS or self._slots_of(node_id):
            return 0
        entries = self.state.slots
        self._set_table([(leader, at + 1, seats, bits) for leader, at, seats, bits in entries])
        return len(entries)

    def _seat(self, node_id: str) -> None:
        """Gives a member the place by which slots mean it."""
        nodes = list(self.state.nodes)
        if "" in nodes:
            nodes[nodes.index("")] = node_id
        else:
            nodes.append(node_id)
        self.state.nodes = nodes
        self.state.table_epoch += 1

    def _slots_of(self, node_id: str) -> list[int]:
        """The slots of which a member has a replica."""
        place = self.state.nodes.index(node_id)
        return [slot for slot, entry in enumerate(self.state.slots) if place in entry[2]]

    def _leave(self, node_id: str) -> Outcome:
        state = self.state
        if node_id not in state.members:
            return _unknown(node_id)
        place, held = state.nodes.index(node_id), self._slots_of(node_id)
        slots = list(state.slots)
        for slot in held:
            if len(slots[slot][2]) == 1:
                return Outcome("last_replica", f"{node_id} holds the only replica of slot {slot}")
            slots[slot] = _without(slots[slot], place)
            _, _, rest, in_sync = slots[slot]
            if len(rest) == 1 and not in_sync:
                other = state.nodes[rest[0]]
                what = f"{other} may lack something of slot {slot}"
                if state.slots[slot][0] is None:
                    return Outcome(
                        "last_replica",
                        f"{what}, which has no leader: start {node_id} again, with its disk",
                    )
                return Outcome(
                    "last_replica",
                    f"{what}: remove {node_id} once it has all, or {other} instead",
                )
        state.members = {name: kept for name, kept in state.members.items() if name != node_id}
        state.nodes = ["" if name == node_id else name for name in state.nodes]
        self._set_table(slots)
        return Outcome("ok", count=len(held))

    def _change_slots(self, nodes: Sequence[str], changes: Sequence[SlotChange]) -> Outcome:
        state = self.state
        places = {name: place for place, name in enumerate(state.nodes) if name}
        for name in nodes:
            if name not in places:
                return _unknown(name)
        slots = list(state.slots)
        # Most slots of a command become the same.
        known: dict[tuple[int | None, Sequence[int], int], tuple[int | None, list[int]]] = {}
        for change in changes:
            current = state.slots[change.slot][1]
            if current != change.epoch:
                return _stale(change.slot, change.epoch, current)
            if slots[change.slot] is not state.slots[change.slot]:
                return Outcome("invalid", f"slot {change.slot} is named twice")
            shape = change.leader, change.replicas, change.in_sync
            if shape not in known:
                if problem := _misfit(change, len(nodes)):
                    return Outcome("invalid", f"slot {change.slot}: {problem}")
                leads = None if change.leader is None else places[nodes[change.leader]]
                known[shape] = leads, [places[nodes[replica]] for replica in change.replicas]
            leader, replicas = known[shape]
            slots[change.slot] = (leader, current + 1, replicas, change.in_sync)
        self._set_table(slots)
        return Outcome("ok", count=len(changes))

    def _begin_failover(self, node_id: str) -> Outcome:
        state = self.state
        if node_id not in state.nodes:
            return _unknown(node_id)
        place = state.nodes.index(node_id)
        slots = list(state.slots)
        led = [slot for slot, entry in enumerate(slots) if entry[0] == place]
        for slot in led:
            _, epoch, replicas, in_sync = slots[slot]
            slots[slot] = (None, epoch + 1, replicas, in_sync)
        if led:
            self._set_table(slots)
        return Outcome("ok", count=len(led))

    def _take_leadership(self, node_id: str, taken: Sequence[tuple[int, int]]) -> Outcome:
        state = self.state
        if node_id not in state.nodes:
            return _unknown(node_id)
        place = state.nodes.index(node_id)
        slots = list(state.slots)
        for slot, epoch in taken:
            leader, current, replicas, in_sync = slots[slot]
            if current != epoch:
                return _stale(slot, epoch, current)
            if leader is not None:
                return Outcome("conflict", f"slot {slot} has a leader at epoch {epoch}")
            if place not in replicas:
                return Outcome("conflict", f"{node_id} holds no replica of slot {slot}")
            slots[slot] = (place, epoch, replicas, in_sync | 1 << replicas.index(place))
        self._set_table(slots)
        return Outcome("ok", count=len(taken))

    def _set_in_sync(self, given: Sequence[tuple[int, int, int]]) -> Outcome:
        slots = list(self.state.slots)
        for slot, epoch, in_sync in given:
            leader, current, replicas, _ = slots[slot]
            if current != epoch:
                return _stale(slot, epoch, current)
            if in_sync >> len(replicas):
                return Outcome("invalid", f"slot {slot} has {len(replicas)} replicas")
            slots[slot] = (leader, epoch, replicas, in_sync)
        self._set_table(slots)
        return Outcome("ok", count=len(given))

    def _put_key(self, key: SigningKey) -> Outcome:
        keys = self.state.keys
        if key.key_id <= keys[-1].key_id:
            return Outcome("conflict", f"the newest key has id {keys[-1].key_id}")
        self.state.keys = (*keys, key)[-SIGNING_KEYS_MAX:]
        return Outcome("ok")

    def _set_feature_level(self, level: int) -> Outcome:
        if level < self.state.feature_level:
            return Outcome("conflict", f"the level is {self.state.feature_level} already")
        for member in self.state.members.values():
            if member.feature_level < level:
                return Outcome("unsupported", f"{member.node_id} can do {member.feature_level}")
        self.state.feature_level = level
        return Outcome("ok")

    def _mark(self, node_id: str, mark: Literal["active", "draining"]) -> Outcome:
        member = self.state.members.get(node_id)
        if member is None:
            return _unknown(node_id)
        marked = structs.replace(member, state=mark)
        self.state.members = {**self.state.members, node_id: marked}
        return Outcome("ok")

    def _set_table(self, slots: list[Entry]) -> None:
        self.state.slots = slots
        self.state.table_epoch += 1


def decode_state(data: bytes) -> State:
    """What ``Machine.encode`` gave. Raises ValueError for what cannot have been agreed on."""
    state = _decoder.decode(data)
    if problem := _fault(state):
        raise ValueError(problem)
    return state


def lost_disk(node_id: str) -> str:
    """Why a member that holds slots, and comes without its disk, is not taken in."""
    return (
        f"{node_id} holds messages, and came without its disk: remove it from the cluster, and it is "
        "taken in as a new node"
    )


def _place(member: Member) -> tuple[str, int]:
    return member.host, member.port


def _unknown(node_id: str) -> Outcome:
    return Outcome("unknown_member", f"{node_id} is no member")


def _stale(slot: int, epoch: int, current: int) -> Outcome:
    return Outcome("stale_epoch", f"slot {slot} is at epoch {current}, not {epoch}")


def _without(entry: Entry, place: int) -> Entry:
    """A slot once a replica has left it; one that led it leaves it to a failover.

    The next epoch begins: what was answered with the word of the one that left may lack on others,
    and no more of them change before a majority has it. So of two that are left only the leader is
    known to have everything.
    """
    leader, epoch, replicas, in_sync = entry
    seat = replicas.index(place)
    rest = [replica for replica in replicas if replica != place]
    bits = in_sync & (1 << seat) - 1 | in_sync >> seat + 1 << seat
    if len(rest) == 2:
        bits = sum(1 << at for at, replica in enumerate(rest) if replica == leader)
    return None if leader == place else leader, epoch + 1, rest, bits


def _misfit(change: SlotChange, nodes_count: int) -> str:
    if len(set(change.replicas)) != len(change.replicas):
        return "a replica is named twice"
    if max(change.replicas) >= nodes_count:
        return "a replica is not among the nodes"
    if change.leader is not None and change.leader not in change.replicas:
        return "its leader is no replica"
    if change.in_sync >> len(change.replicas):
        return "more are in sync than there are replicas"
    return ""


def _fault(state: State) -> str:
    """What of a decoded state cannot have been agreed on."""
    if not state.cluster_id:
        return ""
    if len(state.slots) != SLOTS_COUNT:
        return f"{len(state.slots)} slots instead of {SLOTS_COUNT}"
    seated = _named(state.nodes)
    if seated != state.members.keys() or not state.keys:
        return "members and places differ"
    places = {place for place, name in enumerate(state.nodes) if name}
    for slot, (leader, _, replicas, in_sync) in enumerate(state.slots):
        is_held = replicas and places.issuperset(replicas) and len(set(replicas)) == len(replicas)
        if not is_held or in_sync >> len(replicas) or leader not in (None, *replicas):
            return f"slot {slot} is held by nobody who could"
    return ""


def _named(nodes: Iterable[str]) -> set[str]:
    return {name for name in nodes if name}
