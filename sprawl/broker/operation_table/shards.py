"""The requests of a subscription's owner that the broker serves on a partition leader."""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, NamedTuple

from sprawl.broker.explain.listing import list_local_messages
from sprawl.broker.explain.message_state import inspect_message
from sprawl.broker.operation_table.cancellation import cancel_as_leader
from sprawl.broker.operation_table.promotion import promote_as_leader, promote_local_retries
from sprawl.broker.services import BrokerServices
from sprawl.broker.subscriptions.admin import locate_delays
from sprawl.broker.subscriptions.cursor_check import rewind_cursor
from sprawl.common.features import Feature
from sprawl.delivery.rpc import messages
from sprawl.delivery.rpc.messages import CursorEntry, Response
from sprawl.delivery.subscriptions.live import LiveSubscription


class _Row(NamedTuple):
    """A request's handler, and the function that puts its result in a response."""

    handler: Callable[[BrokerServices, LiveSubscription, Any], Awaitable[Any]]
    respond: Callable[[Any], Response]


_ROWS: Final[dict[type[messages.Request], _Row]] = {
    messages.Inspect: _Row(
        lambda broker, live, op: inspect_message(broker.engine, broker.disk_waits, live, op),
        lambda state: Response(inspected=state),
    ),
    messages.Cancel: _Row(cancel_as_leader, lambda state: Response(inspected=state, has_more=True)),
    messages.Promote: _Row(
        promote_as_leader, lambda state: Response(inspected=state, has_more=True)
    ),
    messages.PromoteRetries: _Row(
        promote_local_retries, lambda step: Response(data=messages.encode(step), has_more=True)
    ),
    messages.ListMessages: _Row(
        lambda broker, live, op: list_local_messages(broker.disk_waits, live, op),
        lambda page: Response(data=page.encode()),
    ),
    messages.FlushDeadLetters: _Row(
        lambda broker, live, _: broker.dead_letters.writer.flush(live),
        lambda rejected: Response(rejected=rejected),
    ),
    messages.FlushOutcomes: _Row(
        lambda broker, live, _: broker.outcomes.writer.flush(live), lambda _: Response()
    ),
}


class ShardHandlers:
    """Implements ``delivery.subscriptions.manager.Broker``."""

    def __init__(self, broker: BrokerServices) -> None:
        self._broker: Final = broker
        self.follower_commits: Final = broker.slots.follower_commits
        self.interests: Final = broker.storage.interests
        self.idempotent_pulls: Final = broker.consumers.idempotent_pulls
        self.wait_durable: Final = broker.wait_durable

    def supports(self, feature: Feature) -> bool:
        """Return whether every member supports a feature."""
        return self._broker.view.cluster.supports(feature)

    async def serve_shard(self, live: LiveSubscription, request: messages.Request) -> Response:
        """Run a request on the partitions that ``live`` serves on this node."""
        row = _ROWS[type(request)]
        return row.respond(await row.handler(self._broker, live, request))

    async def locate_delays(self, live: LiveSubscription) -> None:
        """Find the restored delayed messages of the local partitions, before a seek skips them."""
        await locate_delays(self._broker.disk_waits, live)

    async def rewind_cursor(self, entries: Sequence[CursorEntry]) -> list[CursorEntry]:
        """Return the diverged entries of local partitions, rewound. Raises Unavailable."""
        broker = self._broker
        return await rewind_cursor(broker.engine, broker.disk_waits, entries, broker.view.now_ns())
