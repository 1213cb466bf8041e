"""What the cloud tier of a node needs of other nodes.

In: links, the agreed slot table, the cloud tier of this node. Out: who uploads which slots, grants of the home, records
of ``$sys.manifest`` in slots that others lead, batches that cannot be read here, which bucket each node sees. Invariants: who does not lead slot 0 has
nothing recorded, nor does anybody under an older epoch of a slot; what is answered a majority has. Source:
docs/design/cloud.md, Several nodes.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Annotated, Final, Protocol, TypeVar

import msgspec
from msgspec import Meta

from sprawl._native import SlotTable
from sprawl.cluster.control import ClusterState
from sprawl.cluster.control.commands import FEATURE_UPLOADS, Epoch, SlotNumber
from sprawl.cluster.links import Channel, Links
from sprawl.errors import LinkBroken, NotAvailable, SprawlError, Unavailable
from sprawl.limits import CLOUD_ASK_TIMEOUT_S, SLOTS_COUNT
from sprawl.model import short_id

_log: Final = logging.getLogger("sprawl.cluster")
# Released versions send this text, and ``sync_ownership`` matches it.
_MALFORMED: Final = "a question about a move to the cloud"

Records = Sequence[tuple[bytes, bytes | None]]
"""Keys and values; without a value a key is taken back."""

BySlot = Mapping[int, int]
"""Slots, each with an epoch or with a slot sequence."""

Sight = tuple[str, str, str, str, bool]
"""What a node says of its bucket, first of all why it cannot tell; ``sprawl.log.cloud.sights.Sight``."""

T = TypeVar("T")


class Recorder(Protocol):
    """What records moves on this node, as others ask it."""

    async def append(self, recorded: Sequence[tuple[int, Records]]) -> None:
        """Appends manifest records to slots that this node leads; a majority has them on return."""

    def ends(self) -> Mapping[int, int]:
        """The sequence behind what a majority has, by slot."""

    async def grant(self, node_id: str, epochs: BySlot, lasts: BySlot) -> tuple[int, BySlot]:
        """As the home: lets a node move slots up to sequences; the number of the grant, and their covers."""

    async def announce(self, node_id: str, number: int, keys: Sequence[str]) -> bool:
        """As the home: notes the objects that a node is about to put; False when its grant has ended."""

    async def commit(self, node_id: str, number: int) -> bool:
        """As the home: records what a node has put and read back; False when its grant has ended."""


class Pledge(Protocol):
    """What binds this node to a bucket, as others ask it."""

    async def sight(self, cluster_id: str, claim: str) -> Sight:
        """What it sees below the id of its cluster; where that is ``claim``, it is pledged to it first."""


class Fencing(Protocol):
    """The node's bucket ownership state."""

    async def handle_sync(self, body: bytes) -> bytes:
        """On the coordinator, exchange that state with a follower."""


class Cloud(Protocol):
    """The cloud tier of this node, as others ask it."""

    @property
    def recorder(self) -> Recorder:
        """Its part that writes to the log."""

    @property
    def fencing(self) -> Fencing:
        """Its bucket ownership state."""

    @property
    def pledge(self) -> Pledge:
        """Its part that agrees on a bucket."""

    async def envelope(self, topic_id: int, partition: int, offset: int) -> bytes:
        """The batch that begins at an offset; empty where it is not there any more, or damaged."""

    async def hurry(self, lasts: BySlot) -> str:
        """Has those of some slots that this node leads move up to sequences; why moves fail here, or nothing."""


_Number = Annotated[int, Meta(ge=0)]


class _Record(msgspec.Struct, array_like=True, forbid_unknown_fields=True, tag=1):
    slots: list[tuple[SlotNumber, Epoch, list[tuple[bytes, bytes | None]]]]


class _Ends(msgspec.Struct, array_like=True, forbid_unknown_fields=True, tag=2):
    pass


class _Read(msgspec.Struct, array_like=True, forbid_unknown_fields=True, tag=3):
    topic_id: _Number
    # Those of the log's own topics are as many as slots.
    partition: Annotated[int, Meta(ge=0, lt=SLOTS_COUNT)]
    offset: _Number


class _Grant(msgspec.Struct, array_like=True, forbid_unknown_fields=True, tag=4):
    slots: list[tuple[SlotNumber, Epoch, _Number]]


class _Announce(msgspec.Struct, array_like=True, forbid_unknown_fields=True, tag=5):
    number: _Number
    keys: list[str]


class _Commit(msgspec.Struct, array_like=True, forbid_unknown_fields=True, tag=6):
    number: _Number


class _Hurry(msgspec.Struct, array_like=True, forbid_unknown_fields=True, tag=7):
    lasts: dict[SlotNumber, _Number]


class _See(msgspec.Struct, array_like=True, forbid_unknown_fields=True, tag=8):
    claim: Annotated[str, Meta(pattern=r"\A([0-9a-f]{64})?\Z")]


class _SyncOwnership(msgspec.Struct, array_like=True, forbid_unknown_fields=True, tag=9):
    body: bytes


_Question = _Record | _Ends | _Read | _Grant | _Announce | _Commit | _Hurry | _See | _SyncOwnership
_decoder: Final = msgspec.msgpack.Decoder(_Question)


def _answer_of(body: bytes, kind: type[T]) -> T:
    try:
        return msgspec.msgpack.decode(body, type=kind)
    except msgspec.MsgspecError as error:
        raise LinkBroken(f"an answer about a move to the cloud: {error}") from error


def _blind(why: str) -> Sight:
    return why, "", "", "", False


class TieringRpc:
    """Asks other nodes, and answers them; ``state`` is the newest that was agreed on.

    A node that ``has_disk`` may hold a log that goes to the cloud. Until it ``has_booted`` its state may be that of its last life.
    """

    def __init__(
        self,
        node_id: str,
        links: Links,
        state: Callable[[], ClusterState],
        cloud: Cloud | None,
        *,
        has_disk: bool = True,
        has_booted: Callable[[], bool] = lambda: True,
    ) -> None:
        self.node_id: Final = node_id
        self._links: Final = links
        self._state: Final = state
        self._cloud: Final = cloud
        self._has_disk: Final = has_disk
        self._has_booted: Final = has_booted
        self._seen: ClusterState | None = None
        self._uploads: dict[str, dict[int, int]] = {}
        links.on_request(Channel.CLOUD, self._answer)

    @property
    def cluster_id(self) -> str:
        """Of the cluster. Raises Unavailable while that is not known."""
        self._table()
        return self._state().cluster_id

    def is_elsewhere(self, slot: int) -> bool:
        """Whether this node does not lead a slot."""
        return self._table().leader_id(slot) != self.node_id

    def home(self) -> tuple[str | None, int]:
        """Who leads slot 0, and under which epoch."""
        table = self._table()
        return table.leader_id(0), table.epoch(0)

    def uploads(self, node_id: str) -> BySlot:
        """The slots that a node moves to the cloud, with their epochs: those that it leads.

        Older versions leave all of them to the home, and as the home grant nothing. The same object
        is given for as long as nothing new was agreed on.
        """
        if (state := self._state()) is not self._seen:
            self._uploads = {}
            if state.table is not None and (home := state.table.leader_id(0)) is not None:
                for (leader, epoch, *_), slots in state.table.groups():
                    if leader is not None:
                        name = state.table.members[leader]
                        name = name if self._knows(name) and self._knows(home) else home
                        self._uploads.setdefault(name, {}).update(dict.fromkeys(slots, epoch))
            self._seen = state
        return self._uploads.setdefault(node_id, {})

    def _knows(self, node_id: str) -> bool:
        """Whether the version of a node knows of grants."""
        member = self._state().members.get(node_id)
        return member is not None and member.feature_level >= FEATURE_UPLOADS

    async def grant(self, epochs: BySlot, lasts: BySlot) -> tuple[int, BySlot]:
        """Asks the home to let this node move slots up to sequences; the number of the grant, and their covers."""
        question = _Grant([(slot, epoch, lasts[slot]) for slot, epoch in epochs.items()])
        return _answer_of(await self._ask_home(question), tuple[int, dict[int, int]])

    async def announce(self, number: int, keys: Sequence[str]) -> bool:
        """Tells the home which objects are about to be put; False when the grant has ended."""
        return _answer_of(await self._ask_home(_Announce(number, list(keys))), bool)

    async def commit(self, number: int) -> bool:
        """Has the home record them; False when the grant has ended, with their records or without."""
        return _answer_of(await self._ask_home(_Commit(number)), bool)

    async def hurry(self, node_id: str, lasts: BySlot) -> str:
        """Has another node move its slots up to sequences, whatever their age; why moves fail there, or nothing."""
        return _answer_of(await self._ask(node_id, _Hurry(dict(lasts))), str)

    async def sync_ownership(self, body: bytes) -> bytes:
        """Exchange bucket ownership state with the coordinator. Empty if its version has no fencing."""
        try:
            return _answer_of(await self._ask_home(_SyncOwnership(body)), bytes)
        except SprawlError as error:
            # Earlier versions reject the unknown tag as a malformed request.
            if error.detail.startswith(_MALFORMED):
                return b""
            raise

    def uploaders(self) -> list[str]:
        """The other nodes that move slots and can be asked to."""
        others = sorted(self._state().members.keys() - {self.node_id})
        return [node_id for node_id in others if self._knows(node_id) and self.uploads(node_id)]

    async def sights(self, claim: str) -> dict[str, Sight]:
        """What all other members see of their buckets, but those without a disk tier; who sees ``claim`` is pledged to it.

        Raises Unavailable while members may have come of which this node has not heard.
        """
        if not self._has_booted():
            raise Unavailable("it is not known yet who is in the cluster", retry_after_s=1)
        self._table()
        others = sorted(self._state().members.keys() - {self.node_id})
        told = await asyncio.gather(*(self._sight(node_id, claim) for node_id in others))
        return {name: one for name, one in zip(others, told, strict=True) if one is not None}

    async def _sight(self, node_id: str, claim: str) -> Sight | None:
        try:
            told = _answer_of(await self._ask(node_id, _See(claim)), list[Sight])
        except SprawlError as error:
            _log.debug("node %s does not tell its bucket: %s", short_id(node_id), error.detail)
            return _blind(
                "it is away or of an earlier version, start it with this one (remove it if it is lost)"
            )
        return told[0] if told else None

    async def record(self, recorded: Sequence[tuple[int, Records]]) -> None:
        """Has records appended by who leads their slots; a majority has them on return.

        Twice is as once. Raises SprawlError; some may be there then.
        """
        table = self._table()
        questions: dict[str, _Record] = {}
        for slot, records in recorded:
            question = questions.setdefault(self._leader(table, slot), _Record([]))
            question.slots.append((slot, table.epoch(slot), list(records)))
        await asyncio.gather(*(self._ask(*one) for one in questions.items()))

    async def ends(self) -> dict[int, int]:
        """The sequence behind what a majority has by now, of each slot that another node leads.

        Raises SprawlError while one of them has no leader, or that does not say.
        """
        table = self._table()
        leaders = {slot: self._leader(table, slot) for slot in range(SLOTS_COUNT)}
        found: dict[int, int] = {}
        for node_id in set(leaders.values()) - {self.node_id}:
            found |= _answer_of(await self._ask(node_id, _Ends()), dict[int, int])
        for slot, node_id in leaders.items():
            if node_id != self.node_id and slot not in found:
                detail = f"slot {slot} changes its leader"
                raise Unavailable(detail, code="no_leader", retry_after_s=1)
        return found

    async def envelope(self, topic_id: int, partition: int, offset: int) -> bytes:
        """A batch that cannot be read here, from a node that can; empty: none has it.

        Raises Unavailable when one that may have it does not say.
        """
        self._table()
        silent = ""
        for node_id in sorted(self._state().members.keys() - {self.node_id}):
            try:
                if found := await self._ask(node_id, _Read(topic_id, partition, offset)):
                    return found
            except SprawlError as error:
                silent = f"node {short_id(node_id)} does not say whether it can: {error.detail}"
        if silent:
            raise Unavailable(
                f"offset {offset} of topic id {topic_id:x}, partition {partition}, cannot be read here, "
                f"and {silent}",
                retry_after_s=1,
            )
        return b""

    async def _ask(self, node_id: str, question: _Question) -> bytes:
        body = msgspec.msgpack.encode(question)
        return await self._links.call(node_id, Channel.CLOUD, body, CLOUD_ASK_TIMEOUT_S)

    async def _ask_home(self, question: _Question) -> bytes:
        home = self._leader(self._table(), 0)
        if not self._knows(home):
            raise Unavailable(f"node {short_id(home)} moves all slots itself", retry_after_s=1)
        return await self._ask(home, question)

    def _table(self) -> SlotTable:
        table = self._state().table
        if table is None:
            raise Unavailable("it is not known yet who is in the cluster", retry_after_s=1)
        return table

    def _leader(self, table: SlotTable, slot: int) -> str:
        if (leader := table.leader_id(slot)) is None:
            raise Unavailable(f"slot {slot} has no leader", code="no_leader", retry_after_s=1)
        return leader

    async def _answer(self, node_id: str, body: bytes) -> bytes:
        try:
            question = _decoder.decode(body)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise LinkBroken(f"{_MALFORMED}: {error}") from error
        if isinstance(question, _Read):
            if self._cloud is None:
                return b""
            return await self._cloud.envelope(
                question.topic_id, question.partition, question.offset
            )
        if isinstance(question, _See):
            return msgspec.msgpack.encode(await self._own_sight(question.claim))
        if self._cloud is None:
            raise NotAvailable("this node has no cloud tier")
        if isinstance(question, _Grant | _Announce | _Commit | _Hurry | _SyncOwnership):
            return msgspec.msgpack.encode(await _of_a_move(self._cloud, node_id, question))
        table = self._table()
        if isinstance(question, _Ends):
            ends = self._cloud.recorder.ends()
            led = {slot: end for slot, end in ends.items() if table.leader_id(slot) == self.node_id}
            return msgspec.msgpack.encode(led)
        if table.leader_id(0) != node_id:
            raise Unavailable(f"node {short_id(node_id)} is not the home any more", retry_after_s=1)
        for slot, epoch, _ in question.slots:
            if table.epoch(slot) != epoch:
                detail = f"slot {slot} has another epoch"
                raise Unavailable(detail, code="no_leader", retry_after_s=1)
        recorded = [(slot, records) for slot, _, records in question.slots]
        try:
            async with asyncio.timeout(CLOUD_ASK_TIMEOUT_S):
                await self._cloud.recorder.append(recorded)
        except TimeoutError as error:
            raise Unavailable("no majority has the records yet", retry_after_s=1) from error
        return b""

    async def _own_sight(self, claim: str) -> list[Sight]:
        """One, or none of a node that never holds a log with a cloud tier."""
        if self._cloud is not None:
            return [await self._cloud.pledge.sight(self.cluster_id, claim)]
        why = "its cloud tier is off, start it with SPRAWL_STORAGE_CLOUD_ENABLED=true"
        return [_blind(why)] if self._has_disk else []


async def _of_a_move(
    cloud: Cloud, node_id: str, question: _Grant | _Announce | _Commit | _Hurry | _SyncOwnership
) -> object:
    """What the cloud tier answers to a node that uploads, or that waits for an upload."""
    match question:
        case _Grant(slots):
            epochs = {slot: epoch for slot, epoch, _ in slots}
            return await cloud.recorder.grant(
                node_id, epochs, {slot: last for slot, _, last in slots}
            )
        case _Announce(number, keys):
            return await cloud.recorder.announce(node_id, number, keys)
        case _Commit(number):
            return await cloud.recorder.commit(node_id, number)
        case _Hurry(lasts):
            return await cloud.hurry(lasts)
        case _SyncOwnership(body):
            return await cloud.fencing.handle_sync(body)
