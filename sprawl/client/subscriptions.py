"""Administration of subscriptions.

In: names and settings. Out: what the node holds. Every call may be repeated without harm and is
retried as publishes are.
"""

from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Literal, TypedDict, Unpack
from urllib.parse import quote, urlencode

import msgspec

from sprawl.client.caller import Caller
from sprawl.client.http import Request, Response
from sprawl.errors import BadAnswer, NotFound


class SubscriptionOptions(TypedDict, total=False):
    """What a subscription may be told beside its topics; what is left out is the node's choice.

    ``from_``: where it begins in topics that exist, as in ``Client.read``. ``ack``: who settles a
    message: its consumer (``explicit``), or the node once it is sent (``auto``) or before (``none``).
    ``retry``: seconds after the first, second, … nack. ``max_attempts``: then a message is a dead
    letter, in the topic ``dead_letter``. ``order``: messages of a ``key`` come one after another.
    ``idle_expiry_s``: without a consumer for so long it is deleted. ``headers``: only messages that
    have these. ``push``: the endpoint that they are pushed to (``url``, ``secret_ref``, ``headers``).
    ``on_full``: at ``max_in_flight`` nothing more is given (``block``), or new messages
    take the place of the oldest, or consumers that stall are disconnected. ``hold_retention``: the
    retention of its topics takes nothing that is not settled.
    """

    from_: str
    ack: Literal["explicit", "auto", "none"]
    lease_s: float
    max_in_flight: int
    retry: Sequence[float]
    max_attempts: int
    dead_letter: str
    order: Literal["key", "none"]
    idle_expiry_s: float
    headers: Mapping[str, str]
    push: Mapping[str, object]
    on_full: Literal["block", "drop_oldest", "disconnect"]
    hold_retention: bool


class SubscriptionConfig(msgspec.Struct, frozen=True, rename={"from_": "from"}):
    """A subscription as it was made."""

    topics: list[str]
    from_: str
    ack: str
    lease_s: float
    max_in_flight: int
    retry: list[float]
    max_attempts: int
    dead_letter: str
    order: str
    idle_expiry_s: float = 0
    filter: dict[str, dict[str, str]] = {}
    push: dict[str, object] | None = None
    on_full: str = "block"
    hold_retention: bool = False


class SubscriptionPartition(msgspec.Struct, frozen=True):
    """How far a subscription has come in a partition: everything before ``cursor`` is settled."""

    topic_id: str
    partition: int
    cursor: int
    end: int
    in_flight: int
    held: int
    dead: int
    topic: str = ""
    backlog: int = 0
    waiting: int = 0
    oldest_unacked: str | None = None


class SubscriptionDetails(msgspec.Struct, frozen=True):
    """A subscription with its configuration, and how far it has come.

    ``backlog``: messages that are not settled. ``time_to_loss_s``: until the first of them goes, by its
    lifetime, retention or the bound of memory, if nothing is settled; None: that is not foreseen. ``lost``: messages that retention or damage took before they were settled;
    ``blocked``, ``dropped``, ``disconnected``: what ``on_full`` has done, in pulls, messages and consumers. ``estimated`` names
    figures that are estimates. ``partitions`` are all of them, or as many as are shown of those with a backlog.
    """

    name: str
    paused: bool
    config: SubscriptionConfig
    backlog: int
    in_flight: int
    consumers: int
    lost: int
    partitions: list[SubscriptionPartition]
    endpoint: dict[str, object] | None = None
    backlog_bytes: int = 0
    backlog_s: float = 0
    oldest_unacked: str | None = None
    time_to_loss_s: float | None = None
    waiting: int = 0
    held: int = 0
    dead: int = 0
    dead_letters: int = 0
    blocked: int = 0
    dropped: int = 0
    disconnected: int = 0
    estimated: list[str] = []
    partitions_count: int = 0


class SubscriptionSummary(SubscriptionConfig, frozen=True, kw_only=True):
    """A subscription as a list shows it."""

    name: str


class _Page(msgspec.Struct, frozen=True):
    subscriptions: list[SubscriptionSummary]
    next_page_token: str | None = None


_DETAILS = msgspec.json.Decoder(SubscriptionDetails)
_PAGE = msgspec.json.Decoder(_Page)


class Subscriptions:
    """The subscriptions of a cluster; made by ``Client.subscriptions``."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller

    async def put(
        self,
        name: str,
        *,
        topics: Sequence[str],
        replace: bool = False,
        **options: Unpack[SubscriptionOptions],
    ) -> SubscriptionDetails:
        """Creates the subscription; the same again is the same.

        Raises Conflict when there is another of this name, unless it is to ``replace`` its settings.
        """
        members: dict[str, object] = {"topics": topics, **options}
        if "from_" in members:
            members["from"] = members.pop("from_")
        if "headers" in members:
            members["filter"] = {"headers": members.pop("headers")}
        headers = (("Content-Type", "application/json"),)
        body = msgspec.json.encode(members)
        target = f"{path_of(name)}?replace=true" if replace else path_of(name)
        return _details(await self._call(Request("PUT", target, headers, body)))

    async def get(self, name: str) -> SubscriptionDetails:
        """The subscription. Raises NotFound."""
        return _details(await self._call(Request("GET", path_of(name))))

    async def list(self, prefix: str = "") -> AsyncIterator[SubscriptionSummary]:
        """Every subscription whose name begins with ``prefix``, by name, page by page."""
        token = ""
        while True:
            query = {k: v for k, v in (("prefix", prefix), ("page_token", token)) if v}
            target = f"/v1/subscriptions?{urlencode(query)}" if query else "/v1/subscriptions"
            response = await self._call(Request("GET", target))
            try:
                page = _PAGE.decode(response.body)
            except msgspec.DecodeError as error:
                raise BadAnswer(f"list of subscriptions not understood: {error}") from error
            for subscription in page.subscriptions:
                yield subscription
            if not page.next_page_token:
                return
            token = page.next_page_token

    async def delete(self, name: str) -> None:
        """Deletes the subscription, not its topics. Raises NotFound."""
        try:
            await self._call(Request("DELETE", path_of(name)))
        except NotFound as error:
            # Else an earlier try did it, and its answer was lost.
            if error.outcome == "none":
                raise

    async def seek(
        self, name: str, from_: str | Mapping[tuple[str, int], int]
    ) -> SubscriptionDetails:
        """Goes on from elsewhere: as ``from_`` of a read, or from the offset of each (topic, partition).

        What is in flight there is given up; partitions that are not named, also by a cursor, go on as they are.
        """
        headers = (("Content-Type", "application/json"),)
        members: dict[str, object] = {"from": from_}
        if not isinstance(from_, str):
            places = from_.items()
            members = {
                "offsets": [{"topic": t, "partition": p, "offset": o} for (t, p), o in places]
            }
        body = msgspec.json.encode(members)
        return _details(await self._call(Request("POST", f"{path_of(name)}:seek", headers, body)))

    async def pause(self, name: str) -> SubscriptionDetails:
        """Gives nothing until it is resumed."""
        return _details(await self._call(Request("POST", f"{path_of(name)}:pause")))

    async def resume(self, name: str) -> SubscriptionDetails:
        """Gives messages again."""
        return _details(await self._call(Request("POST", f"{path_of(name)}:resume")))

    async def _call(self, request: Request) -> Response:
        return await self._caller.call_alone(request)


def path_of(name: str) -> str:
    """The path of a subscription, to which its verbs are added."""
    return f"/v1/subscriptions/{quote(name, safe='')}"


def _details(response: Response) -> SubscriptionDetails:
    try:
        return _DETAILS.decode(response.body)
    except msgspec.DecodeError as error:
        raise BadAnswer(f"details of a subscription not understood: {error}") from error
