"""Consuming a subscription: messages taken ahead, each this consumer's until it is settled.

In: a name. Out: messages with leases. Invariants: a lease is extended in time for as long as its
message waits here or is held; what nobody has begun is given back at the end; an idle or restarting
node is waited for. A message that a node gives again while it is still held is not handed out twice:
its lease goes on.
"""

import asyncio
from collections import deque
from collections.abc import Sequence
from dataclasses import replace
from types import TracebackType
from typing import Final, Self
from weakref import WeakValueDictionary

import msgspec

from sprawl.client import bounds
from sprawl.client.ack_batcher import AckBatcher, Effect
from sprawl.client.caller import Caller
from sprawl.client.http import Request
from sprawl.client.lease import Lease, LeasedMessage, reason_of
from sprawl.client.message import Wire, members_of
from sprawl.client.subscriptions import SubscriptionOptions, Subscriptions, path_of
from sprawl.errors import BadAnswer, Closed, InvalidRequest


class _Given(Wire, frozen=True, kw_only=True):
    attempt: int
    ack_id: str


class _Page(msgspec.Struct, frozen=True):
    messages: list[_Given]
    gaps: list[msgspec.Raw] = []


_PAGE: Final = msgspec.json.Decoder(_Page)


class Subscription:
    """Messages of a subscription: ``async for message in subscription``.

    Made by ``Client.subscription`` and used by ``async with``. Several tasks may iterate at once. Leaving the block gives back what is not settled: at once, or,
    when an exception leaves it, what was begun as the subscription's ``retry`` says. ``gaps_count`` counts the places where messages
    were gone before anybody settled them.
    """

    def __init__(
        self,
        caller: Caller,
        name: str,
        *,
        topics: Sequence[str] | None,
        prefetch: int,
        options: SubscriptionOptions,
    ) -> None:
        if not 0 <= prefetch <= bounds.PAGE_MESSAGES_MAX:
            raise InvalidRequest(
                f"prefetch must be between 0 and {bounds.PAGE_MESSAGES_MAX}, not {prefetch}",
                code="invalid_parameter",
            )
        if options and topics is None:
            raise InvalidRequest(
                f"{', '.join(options)} without topics: a subscription that exists keeps its own",
                code="invalid_parameter",
            )
        self.name: Final = name
        self.gaps_count = 0
        self._caller = caller
        self._topics = topics
        self._options = options
        self._prefetch = prefetch
        self._path = path_of(name)
        self._retry = replace(caller.retry, tries_max=1_000_000, timeout_s=bounds.RECONNECT_S_MAX)
        self._verdicts = AckBatcher(caller, self._path, self._retry)
        self._leases: WeakValueDictionary[str, Lease] = WeakValueDictionary()
        self._lease_s = 0.0
        self._topic = ""
        self._is_explicit = True
        self._page: deque[LeasedMessage] = deque()
        self._pulling: asyncio.Task[list[LeasedMessage]] | None = None
        self._keeping: asyncio.Task[None] | None = None
        self._is_open = False

    async def __aenter__(self) -> Self:
        """Makes the subscription when it has topics, else finds it. Raises NotFound, Conflict."""
        if self._is_open:
            self._verdicts.check_owner()
        known = Subscriptions(self._caller)
        if self._topics is None:
            config = (await known.get(self.name)).config
        else:
            config = (await known.put(self.name, topics=self._topics, **self._options)).config
        self._lease_s = config.lease_s
        # Of the only one it has, where messages do not name theirs.
        self._topic = config.topics[0]
        self._is_explicit = config.ack == "explicit"
        if not self._is_explicit:
            self._prefetch = 0  # what is taken is settled: no more than somebody waits for
        self._is_open = True
        self._verdicts.loop = asyncio.get_running_loop()
        self._caller.state.resources.add(self)
        if self._is_explicit:
            self._keeping = asyncio.get_running_loop().create_task(
                self._keep(), name=f"leases of {self.name}"
            )
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if self._verdicts.is_foreign:
            return  # A forked child must not release its parent's messages.
        try:
            await self.drain()
            # What is left was begun: failed with an exception, else only left.
            begun = list(self._leases.values())
            if isinstance(error, Exception):
                await self._give_back(begun, reason=reason_of(error))
            else:
                await self._give_back(begun, delay_s=0)
        finally:
            self._verdicts.close()
            if self._keeping is not None:
                self._keeping.cancel()

    async def close(self) -> None:
        """Ends it as leaving the block does."""
        await self.__aexit__(None, None, None)

    async def release_loop(self) -> None:
        """Close the subscription, because leases cannot be extended without the loop."""
        await self.close()

    async def drain(self) -> None:
        """Takes no more: iteration ends, what nobody has begun is given back at once.

        Returns when everything said so far is answered, or after ``DRAIN_S_MAX``. Messages that are
        being handled stay with their handlers.
        """
        self._verdicts.check_owner()
        self._is_open = False
        pulling, self._pulling = self._pulling, None
        if pulling is not None:
            pulling.cancel()
            await asyncio.wait([pulling])
            if not pulling.cancelled() and pulling.exception() is None:
                self._page.extend(pulling.result())
        left, self._page = self._page, deque()
        await self._give_back([message.lease for message in left], untried=True)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> LeasedMessage:
        """The next message, however long that takes; ends only by ``drain``.

        Raises NotFound when the subscription is deleted, ConnectionFailed after ``RECONNECT_S_MAX``
        without a node.
        """
        if self._verdicts.loop is None:
            raise Closed(f"subscription {self.name} is not open: use async with")
        self._verdicts.check_owner()
        while self._is_open:
            if not self._page:
                await self._turn_page()
            elif not (message := self._page.popleft()).lease.is_lost:
                return message
        raise StopAsyncIteration

    async def fetch(self, count: int, wait_s: float = bounds.FOLLOW_WAIT_S) -> list[LeasedMessage]:
        """Up to ``count`` messages that are there, or come first within ``wait_s``; may be none."""
        if not self._is_open:
            raise Closed(f"subscription {self.name} is not open: use async with")
        self._verdicts.check_owner()
        now = asyncio.get_running_loop().time
        until_s = now() + wait_s
        while True:
            # No node waits for any length, and one that stops answers early.
            left_s = max(until_s - now(), 0)
            given = await self._pull(
                min(count, bounds.PAGE_MESSAGES_MAX), min(left_s, bounds.FOLLOW_WAIT_S)
            )
            if given or not left_s or not self._is_open:
                return given

    # --- pages ---

    async def _turn_page(self) -> None:
        """Waits for the next page, and asks for the one after it. Raises SprawlError."""
        if self._pulling is None:
            self._pull_ahead()
        pulling = self._pulling
        assert pulling is not None
        # Shared by all who iterate: one who is cancelled ends no other's wait.
        await asyncio.wait([pulling])
        if self._pulling is not pulling:
            return
        self._pulling = None
        self._page.extend(pulling.result())
        if self._prefetch and self._page:
            self._pull_ahead()

    def _pull_ahead(self) -> None:
        self._pulling = asyncio.get_running_loop().create_task(
            self._pull(max(self._prefetch, 1), bounds.FOLLOW_WAIT_S), name=f"pull of {self.name}"
        )

    async def _pull(self, count: int, wait_s: float) -> list[LeasedMessage]:
        # Its leases are extended as often as this needs, whatever the subscription says meanwhile.
        body = msgspec.json.encode({"max": count, "wait_s": wait_s, "lease_s": self._lease_s})
        headers = (("Content-Type", "application/json"),)
        response = await self._caller.call_alone(
            Request("POST", f"{self._path}:pull", headers, body),
            retry=self._retry,
            answer_timeout_s=wait_s + self._caller.answer_timeout_s,
        )
        try:
            page = _PAGE.decode(response.body)
            self.gaps_count += len(page.gaps)
            return [
                LeasedMessage(**members_of(wire, self._topic), attempt=wire.attempt, lease=lease)
                for wire in page.messages
                if (lease := self._leased(wire)) is not None
            ]
        except (msgspec.DecodeError, ValueError) as error:
            raise BadAnswer(f"messages of {self.name} not understood: {error}") from error

    # --- leases ---

    def _leased(self, given: _Given) -> Lease | None:
        """A new lease; None when the one of a message that is still held goes on."""
        now_s = asyncio.get_running_loop().time()
        until_s = now_s + self._lease_s
        held = self._leases.get(given.id)
        if held is not None and held.is_kept(now_s):
            held.renew(given.ack_id, until_s)
            return None
        lease = self._leases[given.id] = Lease(
            self._verdicts, given.ack_id, now_s, until_s, is_settled=not self._is_explicit
        )
        return lease

    async def _keep(self) -> None:
        """Extends leases while at least half of each is left."""
        while True:
            await asyncio.sleep(self._lease_s / 4)
            extended = self._extend_due()
            if extended:
                # An error is met by whoever iterates, too; a lease that is not extended is due again.
                await asyncio.wait(extended)

    def _extend_due(self) -> "list[asyncio.Future[Effect]]":
        """A function of its own: no name here may hold a lease while ``_keep`` sleeps."""
        now_s = asyncio.get_running_loop().time()
        kept = [lease for lease in self._leases.values() if lease.is_kept(now_s)]
        if not any(lease.until_s - now_s < self._lease_s * 0.75 for lease in kept):
            return []
        # Those that were extended together differ by moments, and are so again.
        return [
            lease.extend(self._lease_s)
            for lease in kept
            if lease.until_s - now_s < self._lease_s * 0.9
        ]

    async def _give_back(self, leases: Sequence[Lease], **said: object) -> None:
        """Has them given to others, and waits for everything that was said."""
        for lease in leases:
            # One that no node takes back comes again when its time is over: no error to tell.
            lease.settle("nack", **said).add_done_callback(asyncio.Future.exception)
        await self._verdicts.flush(bounds.DRAIN_S_MAX)
