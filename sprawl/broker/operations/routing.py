"""The columns of the operation table that the router reads."""

from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass
from typing import Any, Final, NamedTuple

from sprawl._native import Engine, slot_of
from sprawl.broker.operations.requests.base import Operation
from sprawl.common.model import COORDINATOR_SLOT
from sprawl.delivery.state.records import slot_of_subscription


class Route(NamedTuple):
    """How to find a request's slot. ``is_delivery`` marks subscriptions, groups and schedules."""

    slot: Callable[[Any, Engine], int]
    is_delivery: bool = False


COORDINATOR: Final = Route(lambda _op, _: COORDINATOR_SLOT)
BY_SLOT: Final = Route(lambda op, _: op.leader_of)
BY_TOPIC: Final = Route(lambda op, _: slot_of(op.topic, 0))
BY_SUBSCRIPTION: Final = Route(lambda op, _: slot_of_subscription(op.subscription), True)


@dataclass(frozen=True)
class Routing[Request: Operation[Any]]:
    """Where an operation runs. Without a ``route``, it runs on the node that receives it."""

    request: type[Request]
    route: Route | None
    _: KW_ONLY
    is_write: bool = False
    """A write needs a quorum, and is not retried once it may have reached the leader."""
    allows_stale_errors: bool = False
    """Whether a missing or conflicting object is reported without a Raft barrier."""
    wait_s: Callable[[Request], float] = lambda _: 0
    """The time by which a long poll extends the timeout."""
