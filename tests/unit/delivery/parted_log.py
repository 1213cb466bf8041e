"""Nodes of a shared log that serve subscriptions in parts and ask each other; time passes only while the test lets them run."""

import asyncio
import json
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from typing import Any, Final, TypeVar

from sprawl.clock import SECOND_NS
from sprawl.delivery.live import LiveSubscription, PulledBatch
from sprawl.delivery.records import SlotRecords, by_slot
from sprawl.delivery.shard_rpc import Request, Verb, decode_request
from sprawl.errors import ConnectionFailed
from sprawl.limits import SLOTS_COUNT
from sprawl.model import Slots, slots_of
from tests.unit.delivery.shared_log import NAMES, START_NS, Node, SharedLog

Message = dict[str, Any]

_STEP_NS: Final = SECOND_NS // 100
_STEPS_MAX: Final = 1_000
# Turns of the loop in a step: a question and its answer take a few.
_TURNS: Final = 12
_T = TypeVar("_T")


class Host:
    """The links and the edge of a node."""

    def __init__(self, node: Node, log: "PartedLog") -> None:
        self.node_id = node.name
        self._node = node
        self._log = log
        self.letters: list[int] = []
        """Offsets of the dead letters that it has stored."""
        node.all.edge = self
        self.answer = node.succession.connect(self)

    def led(self) -> Mapping[str | None, Slots]:
        return self._log.led

    async def call(self, node_id: str, body: bytes, timeout_s: float) -> bytes:
        log, question = self._log, decode_request(body)[1]
        if not log.are_linked(self.node_id, node_id):
            raise ConnectionFailed(f"there is no link to node {node_id}")
        log.asked.append((node_id, question))
        # It goes on there, whatever becomes of who has asked.
        answering = asyncio.ensure_future(log.hosts[node_id].answer(body))
        log.answering.append(answering)
        answer = await asyncio.shield(answering)
        if log.loses is type(question):
            log.loses = None
            raise ConnectionFailed("the link broke", code="connection_lost")
        return answer

    def spawn(self, work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        self._log.tasks.append(asyncio.ensure_future(work))
        return self._log.tasks[-1]

    async def settled(self) -> None:
        engine = self._node.engine
        mark = engine.mark()
        while engine.synced_mark < mark:
            await asyncio.sleep(0)

    async def bury(self, live: LiveSubscription) -> None:
        for topic_id, partition, offset, *_ in live.native.dead(100):
            self.letters.append(offset)
            live.native.settle_dead(topic_id, partition, offset)


class PartedLog(SharedLog):
    """Unless ``in_parts`` a member is of a version that knows none, until the test says otherwise."""

    def __init__(self, leads: Mapping[int, str], *, in_parts: bool = True) -> None:
        self.led: dict[str | None, Slots] = {}
        self._unled: set[str] = set()
        super().__init__(leads, in_slots=False)
        self.apart: set[str] = set()
        """Pairs without a link, as "bc"."""
        self.asked: list[tuple[str, Request]] = []
        self.loses: type[Request] | None = None
        """The next answer to such a question is lost."""
        self.tasks: list[asyncio.Task[None]] = []
        self.answering: list[asyncio.Task[bytes]] = []
        self.hosts = {name: Host(node, self) for name, node in self.nodes.items()}
        self.nodes["a"].succession.older_than_parts = lambda: () if in_parts else ("c",)

    async def start(self) -> None:
        """Returns once each node serves what it leads."""
        for name, node in self.nodes.items():
            self.hosts[name].spawn(node.succession.run())
        assert await self.done(self.nodes["a"].succession.begin_if_unused())
        await self.rest()

    async def stop(self) -> None:
        """Ends all tasks; raises what one has ended with, as that ends a node."""
        for task in (*self.tasks, *self.answering):
            task.cancel()
        await asyncio.gather(*self.answering, return_exceptions=True)
        for end in await asyncio.gather(*self.tasks, return_exceptions=True):
            if isinstance(end, Exception):
                raise end

    def time(self) -> float:
        """What the clock of the loop is to say."""
        return (self.now_ns - START_NS) / SECOND_NS

    # --- What happens to the nodes. ---

    def agree(self, leads: Mapping[int, str], *, home: str = "a", warns: bool = True) -> None:
        super().agree(leads, home=home, warns=warns)
        self.led = {name: slots_of(node.led) for name, node in self.nodes.items()}
        self.leads = {slot: leads.get(slot, home) for slot in range(SLOTS_COUNT)}
        self._unled = set(NAMES)

    def are_linked(self, one: str, other: str) -> bool:
        return not {one + other, other + one} & self.apart

    def cut_off(self, name: str) -> None:
        """Nobody hears of a node any more."""
        self.apart |= {name + other for other in NAMES if other != name}

    async def fail_over(self, name: str, to: str) -> None:
        """A node ends, and another one leads its slots."""
        self.cut_off(name)
        self.agree({slot: to if one == name else one for slot, one in self.leads.items()})
        await self.rest()

    async def move(self, slot: int, to: str) -> None:
        """Who has a slot gives it up, and the others get what it wrote."""
        giver = self.nodes[self.leads[slot]]
        giver.succession.lead(giver.led - {slot})
        self.talk(*self.apart)
        self.agree(self.leads | {slot: to})
        await self.rest()

    # --- Time. ---

    async def step(self) -> None:
        """A hundredth of a second."""
        self.now_ns += _STEP_NS
        self.talk(*self.apart)
        for name, node in self.nodes.items():
            if name in self._unled and not node.replicas.unsettled():
                self._unled.remove(name)
                node.succession.lead(node.led)
            while node.all.tick():
                pass
        for _ in range(_TURNS):
            await asyncio.sleep(0)

    async def rest(self, seconds: float = 0) -> None:
        """So much time goes by at once; then the nodes do what there is to do."""
        self.now_ns += int(seconds * SECOND_NS)
        for _ in range(6):
            await self.step()

    async def until(self, is_so: Callable[[], object]) -> None:
        for _ in range(_STEPS_MAX):
            if is_so():
                return
            await self.step()
        raise AssertionError("it does not come about")

    async def done(self, work: Awaitable[_T]) -> _T:
        """What it gives, while the nodes run."""
        future = asyncio.ensure_future(work)
        await self.until(future.done)
        return future.result()

    # --- What clients do with the subscription `work`. ---

    @property
    def head(self) -> Node:
        (head,) = (node for node in self.nodes.values() if node.all.serves("work"))
        return head

    async def subscribe(self, *topics: str, **settings: Any) -> None:
        self.head.subscribe("work", *topics, **settings)
        await self.rest()

    async def pull(self, messages_max: int = 100, *, wait_s: float = 0) -> list[Message]:
        """What a new consumer gets, in the order of the payloads."""
        live, ask = self.head.all.ask("work", "json", messages_max=messages_max, bytes_max=1 << 20)
        return messages_of(await self.done(live.pull(ask, wait_s)))

    async def waiting(self) -> "asyncio.Task[PulledBatch | None]":
        """A consumer that has found nothing, and waits for an hour."""
        live, ask = self.head.all.ask("work", "json", messages_max=100, bytes_max=1 << 20)
        task = asyncio.ensure_future(live.pull(ask, 3_600))
        await self.until(lambda: live.consumers_count)
        return task

    async def judge(
        self, verb: Verb, *messages: Message, seconds: float | None = None
    ) -> list[str]:
        ids = [message["ack_id"] for message in messages]
        return await self.done(self.head.all.acks.apply("work", verb, ids, seconds))

    async def ack(self, *messages: Message) -> None:
        assert await self.judge("ack", *messages) == ["ok"] * len(messages)

    def found(self, name: str = "a") -> dict[bytes, bytes]:
        """The committed records of subscriptions that a node has."""
        records = self.nodes[name].replicas.unsealed_subscriptions()
        assert records is not None
        return {key: value for key, value in records if value is not None}

    def records(self) -> dict[int, SlotRecords]:
        """The same by their slots."""
        return by_slot(self.found())[0]


def messages_of(given: PulledBatch | None) -> list[Message]:
    messages = [] if given is None else json.loads(b"[" + given.data + b"]")
    assert given is None or given.messages == len(messages)
    return sorted(messages, key=lambda message: message["payload"])


def texts(messages: list[Message]) -> list[str]:
    return [message["payload"] for message in messages]
