"""The recent leader moves that a node requested as coordinator. They are kept in memory."""

from collections import deque
from collections.abc import Callable
from typing import Annotated, Final

from msgspec import Meta, Struct

from sprawl.cluster.balance.planning import Plan
from sprawl.limits import BALANCE_HISTORY_MAX, BALANCE_MOVE_TIMEOUT_S, SLOTS_COUNT
from sprawl.system.clock import SECOND_NS


class MoveRecord(Struct, array_like=True):
    """A requested move. ``status`` is ``pending``, ``completed``, ``partial`` or ``failed``."""

    time_ns: Annotated[int, Meta(ge=0, le=2**63 - 1)]
    source: str
    target: str
    slots: tuple[Annotated[int, Meta(ge=0, lt=SLOTS_COUNT)], ...]
    cause: str
    reason: str
    status: str = "pending"


class MoveHistory:
    """A bounded list of moves, oldest first."""

    def __init__(self) -> None:
        self.records: Final[deque[MoveRecord]] = deque(maxlen=BALANCE_HISTORY_MAX)

    def add(self, plan: Plan, now_ns: int) -> None:
        """Record the moves of a plan as pending."""
        self.records.extend(
            MoveRecord(now_ns, move.source, move.target, move.slots, plan.cause, plan.reason)
            for move in plan.moves
        )

    def update(self, leader_of: Callable[[int], str | None], now_ns: int) -> None:
        """Set the status of the pending moves that have finished or timed out."""
        for record in self.records:
            if record.status != "pending":
                continue
            moved = [leader_of(slot) == record.target for slot in record.slots]
            if all(moved):
                record.status = "completed"
            elif now_ns - record.time_ns >= BALANCE_MOVE_TIMEOUT_S * SECOND_NS:
                record.status = "partial" if any(moved) else "failed"
