"""Which three holders have all of a slot, and what nodes ask each other about that.

In: what was agreed on, links, the log of this node. Out: its share, what three others vouch for, batches that it has
shed. Invariants: shares depend on the holders alone; a node vouches only by the table that it names, for a sound log, and for
slots of which it has shed nothing; a question that no version knows ends the link. Source: docs/design/shedding.md.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import lru_cache
from typing import Annotated, Final, Protocol, TypeVar

import msgspec
from msgspec import Meta

from sprawl.cluster.control import ClusterState
from sprawl.cluster.control.commands import FEATURE_SHEDDING, Count, SlotNumber
from sprawl.cluster.links import Channel, Links
from sprawl.cluster.replication.reassignment import ring_replicas
from sprawl.errors import LinkBroken, SprawlError, Unavailable
from sprawl.limits import (
    BORROW_AGAIN_S,
    BORROW_BATCHES_MAX,
    BORROW_TIMEOUT_S,
    COPY_ANSWER_S,
    REPLICAS_WANTED_COUNT,
    SLOTS_COUNT,
)
from sprawl.log.pruning.remote_fetch import Asked, Envelopes
from sprawl.model import ALL_SLOTS, Absence, Share, Slots, slot_bits, slots_of

T = TypeVar("T")

# With these msgpack arrays of one to four members begin; other questions on the channel are text.
_ARRAYS: Final = (b"\x91", b"\x92", b"\x93", b"\x94")


class ShedLog(Protocol):
    """The log of this node; ``sprawl.node.held_log.HeldLog``."""

    @property
    def shed_slots(self) -> Slots:
        """Those of which it may lack something."""

    def kept_ends(self) -> Mapping[int, int]:
        """By slot the sequence below which all is committed and synced here."""

    async def lend(self, asked: Asked) -> Sequence[bytes | Absence]:
        """What it has of some batches."""

    async def lend_stream(self, slot: int, first: int, end: int) -> Envelopes | Absence:
        """What it has of a slot from a sequence on."""


_Offset = Annotated[int, Meta(ge=0, lt=2**63 - 1)]
_Partition = Annotated[int, Meta(ge=0, lt=SLOTS_COUNT)]
_Many: Final = Meta(max_length=BORROW_BATCHES_MAX)


class _Standing(msgspec.Struct, array_like=True, forbid_unknown_fields=True, tag=1):
    pass


class _Batches(msgspec.Struct, array_like=True, forbid_unknown_fields=True, tag=2):
    asked: Annotated[
        list[tuple[Annotated[int, Meta(ge=0)], _Partition, Annotated[list[_Offset], _Many]]], _Many
    ]


class _Stream(msgspec.Struct, array_like=True, forbid_unknown_fields=True, tag=3):
    slot: SlotNumber
    first: Count
    end: Count


class _Word(msgspec.Struct, array_like=True):
    """How a node stands."""

    table_epoch: int
    is_sound: bool
    shed: Annotated[bytes, Meta(max_length=SLOTS_COUNT // 8)]
    ends: dict[SlotNumber, int]

    @property
    def whole(self) -> Slots:
        """The slots of which it has everything below its end."""
        return ALL_SLOTS & ~int.from_bytes(self.shed, "little") if self.is_sound else 0


_Question = _Standing | _Batches | _Stream
_decoder: Final = msgspec.msgpack.Decoder(_Question)


@lru_cache(maxsize=2)
def shares_of(holders: frozenset[str]) -> Mapping[str, Slots]:
    """The slots of each holder: those for which the ring names it."""
    seats = ring_replicas(tuple(sorted(holders)))
    return {
        name: slots_of(slot for slot, named in enumerate(seats) if name in named)
        for name in holders
    }


def is_about_shares(question: bytes) -> bool:
    """Whether a question on the channel ``table`` is one of these."""
    return question.startswith(_ARRAYS)


def _shed_ends(words: Iterable[_Word]) -> dict[int, int]:
    """By slot a sequence below which all lies that these nodes have shed."""
    ends: dict[int, int] = {}
    for word in words:
        whole = word.whole
        for slot, end in word.ends.items():
            if not whole >> slot & 1:
                ends[slot] = max(end, ends.get(slot, 0))
    return ends


def _lacking(slots: Slots, words: Iterable[_Word], ends: Mapping[int, int]) -> Slots:
    """Those of which no node has all below ``ends``: one that is behind has shed nothing, and lacks it all the same."""
    for word in words:
        behind = slots_of(slot for slot, end in ends.items() if word.ends.get(slot, 0) < end)
        slots &= ~word.whole | behind
    return slots


class HistoryPlacement:
    """Asks other nodes, and answers them; ``state`` is the newest that was agreed on.

    Until the node ``has_booted`` that may be the state of its last life. It ``is_sound`` while it takes part with a log of which no damage is known.
    """

    def __init__(
        self,
        node_id: str,
        links: Links,
        state: Callable[[], ClusterState],
        log: ShedLog | None,
        *,
        has_booted: Callable[[], bool],
        is_sound: Callable[[], bool],
    ) -> None:
        self._me: Final = node_id
        self._links: Final = links
        self._state: Final = state
        self._log: Final = log
        self._has_booted: Final = has_booted
        self._is_sound: Final = is_sound
        # As of a table and a feature level.
        self._share: Share | None = None
        self._seen = 0, 0

    @property
    def share(self) -> Share | None:
        """That of this node; the same object for as long as table and feature level are. None while it is no holder, or does not know."""
        if not self._has_booted():
            return None
        state = self._state()
        if (seen := (state.table_epoch, state.feature_level)) != self._seen:
            self._seen, self._share = seen, None
            if self._me in (holders := state.holders):
                is_many = len(holders) > REPLICAS_WANTED_COUNT
                may_shed = is_many and state.feature_level >= FEATURE_SHEDDING
                self._share = Share(state.table_epoch, shares_of(holders)[self._me], may_shed)
        return self._share

    async def vouched(self, share: Share) -> Mapping[int, int]:
        """Slots of other shares, each with the sequence below which three have all of it, by the table of ``share``."""
        state = self._state()
        if state.table_epoch != share.table_epoch:
            return {}
        shares = shares_of(state.holders)
        said: dict[int, list[int]] = {}
        for node_id, word in (await self._words(state.holders - {self._me})).items():
            if word.table_epoch == share.table_epoch:
                slots = word.whole & shares[node_id] & ~share.slots
                for slot, end in word.ends.items():
                    if slots >> slot & 1:
                        said.setdefault(slot, []).append(end)
        return {
            slot: min(ends) for slot, ends in said.items() if len(ends) >= REPLICAS_WANTED_COUNT
        }

    async def catch_up(self) -> None:
        """Wait until this node has synced everything that the slot leaders have committed so far.

        Raise Unavailable if it is not a storage node, a leader is missing, or it stays behind.
        """
        state, log = self._state(), self._log
        if not state.others:
            return
        if log is None or self.share is None:
            raise Unavailable("this node is not a storage node of its cluster", retry_after_s=1)
        peers = {name for name in state.leaders if name is not None and name != self._me}
        reports = await self._words(peers)
        if state.leader_id is None or None in state.leaders or peers - reports.keys():
            raise Unavailable("some slots have no reachable leader", retry_after_s=1)
        targets = [target for report in reports.values() for target in report.ends.items()]
        deadline_s = asyncio.get_running_loop().time() + COPY_ANSWER_S
        while targets:
            ends = log.kept_ends()
            if all(ends.get(slot, 0) >= end for slot, end in targets):
                return
            if asyncio.get_running_loop().time() >= deadline_s:
                raise Unavailable("this node is still behind the slot leaders", retry_after_s=1)
            await asyncio.sleep(BORROW_AGAIN_S)

    async def left_without(self, node_id: str) -> int:
        """Of how many slots no other holder that answers has everything; of this node only those count that it has."""
        state = self._state()
        if state.feature_level < FEATURE_SHEDDING:
            return 0

        async def staying() -> list[_Word]:
            words = await self._words(state.holders - {self._me, node_id})
            return [*words.values(), *([] if node_id == self._me else [self._word()])]

        words, wanted = await staying(), ALL_SLOTS
        ends = _shed_ends(words)
        if node_id == self._me:
            # What is damaged here it has for the most part, and what it has lost it has not.
            wanted = 0 if self._log is None else ALL_SLOTS & ~self._log.shed_slots
            ours = {} if self._log is None else self._log.kept_ends()
            ends = {slot: min(end, ours.get(slot, 0)) for slot, end in ends.items()}
        lacking = _lacking(wanted, words, ends)
        if lacking and not _lacking(wanted, words, {}):
            # While clients publish, somebody is behind by a moment.
            await asyncio.sleep(BORROW_AGAIN_S)
            lacking = _lacking(wanted, await staying(), ends)
        return lacking.bit_count()

    def lenders(self) -> Mapping[str, Slots]:
        """All other members with their shares. Raises Unavailable while it is not known who they are."""
        state = self._state()
        if not self._has_booted():
            raise Unavailable("it is not known yet who is in the cluster", retry_after_s=1)
        shares = shares_of(state.holders)
        return {
            name: shares.get(name, 0)
            for name, member in state.members.items()
            if name != self._me and member.feature_level >= FEATURE_SHEDDING
        }

    async def batches(self, node_id: str, asked: Asked) -> Sequence[bytes | Absence]:
        """What a node has of some batches, in their order."""
        question = _Batches([(*place, list(bases)) for *place, bases in asked])  # type: ignore[misc]
        found = await self._ask(node_id, question, list[bytes | Absence])
        if len(found) != sum(len(bases) for *_, bases in asked):
            raise LinkBroken(f"an answer about {len(found)} batches, which were not asked for")
        return found

    async def stream(self, node_id: str, slot: int, first: int, end: int) -> Envelopes | Absence:
        """What a node has of a slot from a sequence on."""
        found: Envelopes | Absence = await self._ask(
            node_id,
            _Stream(slot, first, end),
            tuple[bytes, int] | Absence,  # type: ignore[arg-type]
        )
        if not isinstance(found, Absence) and not first < found[1] <= end:
            raise LinkBroken(f"envelopes up to {found[1]} are not those from {first} to {end}")
        return found

    async def answer(self, body: bytes) -> bytes:
        """What another node is told. Raises LinkBroken for what is no question."""
        try:
            question = _decoder.decode(body)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise LinkBroken(f"a question about shares: {error}") from error
        told: object
        if isinstance(question, _Standing):
            told = self._word()
        elif isinstance(question, _Stream):
            place = question.slot, question.first, question.end
            told = Absence.LACKING if self._log is None else await self._log.lend_stream(*place)
        elif (count := sum(len(bases) for *_, bases in question.asked)) > BORROW_BATCHES_MAX:
            raise LinkBroken(f"{count} batches exceed borrow_batches_max {BORROW_BATCHES_MAX}")
        elif self._log is None:
            told = [Absence.LACKING] * count
        else:
            told = await self._log.lend(question.asked)
        return msgspec.msgpack.encode(told)

    def _word(self) -> _Word:
        share = self.share
        if self._log is None or share is None or not self._is_sound():
            return _Word(0, is_sound=False, shed=b"", ends={})
        ends = dict(self._log.kept_ends())
        return _Word(
            share.table_epoch, is_sound=True, shed=slot_bits(self._log.shed_slots), ends=ends
        )

    async def _words(self, node_ids: Iterable[str]) -> dict[str, _Word]:
        """How those of some nodes stand that answer."""

        async def word(node_id: str) -> tuple[str, _Word | None]:
            try:
                return node_id, await self._ask(node_id, _Standing(), _Word)
            except SprawlError:
                # Who is silent vouches for nothing.
                return node_id, None

        told = await asyncio.gather(*map(word, node_ids))
        return {node_id: one for node_id, one in told if one is not None}

    async def _ask(self, node_id: str, question: _Question, kind: type[T]) -> T:
        body = msgspec.msgpack.encode(question)
        answer = await self._links.call(node_id, Channel.TABLE, body, BORROW_TIMEOUT_S)
        try:
            return msgspec.msgpack.decode(answer, type=kind)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise LinkBroken(f"an answer about shares: {error}") from error
