"""Find the offsets that a change makes retention remove, from the settings and interests before and after."""

from collections.abc import Iterator
from typing import Final, NamedTuple

from sprawl.broker.interests.counts import Messages
from sprawl.broker.interests.model import PartitionInterests
from sprawl.broker.operations.requests.previews import Bounds, Cause, Limit, Stage
from sprawl.broker.removal.cuts import Cut, Cuts
from sprawl.broker.topics.retention import Retention
from sprawl.limits import LOSS_WARNING_S
from sprawl.system.clock import SECOND_NS

_LIMIT_FIELDS: Final[dict[Limit, str]] = {"count": "count_max", "size": "bytes_max", "age": "age_s"}
_STAGES: Final[tuple[Stage, ...]] = "now", "postponed", "aged"


class State(NamedTuple):
    """Everything that decides what a partition loses: its topic's settings, and its interests."""

    retention: Retention
    interests: PartitionInterests

    def has(self, limit: Limit) -> bool:
        """Return whether a limit is set."""
        return bool(getattr(self.retention, _LIMIT_FIELDS[limit]))

    def held_from(self, stage: Stage) -> int:
        """Return the first offset that the limits must keep at a stage."""
        return self.interests.held_from(includes_temporary=stage == "now")


class RemovedRange(NamedTuple):
    """Offsets that a change removes. Unless ``is_certain``, their messages may also stay."""

    cause: Cause
    stage: Stage
    start: Bounds
    cut: Cut
    is_certain: bool


class RemovalRule(NamedTuple):
    """The retention of one led partition, at ``now_ns``.

    With ``is_worst_case``, an age limit looks ahead, and a size limit does not spare the newest batch.
    """

    cuts: Cuts
    messages: Messages
    now_ns: int
    is_worst_case: bool

    async def find_cut(self, state: State, limit: Limit, stage: Stage, ahead_s: int) -> Cut:
        """Return the offset below which a limit removes messages. Raises Unavailable."""
        held = state.held_from(stage)
        if not state.has(limit) or held <= state.interests.start:
            return Cut()
        at_ns = self.now_ns + (LOSS_WARNING_S if self.is_worst_case else ahead_s) * SECOND_NS
        is_eventual = self.is_worst_case or stage != "now"
        cut = await self.cuts.find(
            self.messages, state.retention, limit, at_ns, is_eventual=is_eventual
        )
        offset = Bounds(0, held) if self.is_worst_case and cut.excess_bytes else cut.offset
        return cut._replace(offset=offset.at_most(held))

    async def compare(self, before: State, after: State, *, ages: bool) -> list[RemovedRange]:
        """Return the disjoint ranges that the limits remove only after a change. Raises Unavailable.

        With ``ages``, that includes what an age limit removes as the stored messages grow older.
        """
        found: list[RemovedRange] = []
        end = after.interests.start
        # A lower age limit also matters for the messages that the old one would have removed later.
        is_age_lowered = bool(after.retention.stricter_than(before.retention).age_s)
        for stage in _STAGES if ages else _STAGES[:-1]:
            ahead_s = after.retention.age_s if stage == "aged" else 0
            cuts = [
                (await self.find_cut(after, limit, stage, ahead_s), limit)
                for limit in _changed_limits(before, after, stage)
            ]
            for cut, limit in sorted(cuts, key=lambda one: -one[0].offset.most):
                if cut.offset.most <= end:
                    continue
                old = (
                    await self.find_cut(before, limit, stage, 0 if is_age_lowered else ahead_s)
                ).offset
                if old.least < cut.offset.most:
                    # An earlier range has reported its upper bound, which may include these.
                    is_clear = not found or found[-1].cut.offset.is_exact
                    is_held = stage == "postponed" or cut.offset.most > after.held_from("now")
                    when = "aged_postponed" if is_held and stage == "aged" else stage
                    found.append(
                        RemovedRange(limit, when, old.at_least(end), cut, is_clear and not is_held)
                    )
                    end = cut.offset.most
        return found + list(_compacted_ranges(before, after))


def _changed_limits(before: State, after: State, stage: Stage) -> Iterator[Limit]:
    """Yield the limits that a change lowers, or all if it releases a hold that applies at ``stage``."""
    is_released = after.held_from(stage) > before.held_from(stage)
    changed = (
        after
        if is_released
        else after._replace(retention=after.retention.stricter_than(before.retention))
    )
    if stage == "aged":
        if changed.has("age"):
            yield "age"
    elif stage == "now" or after.held_from(stage) > after.held_from("now"):
        yield from filter(changed.has, _LIMIT_FIELDS)


def _compacted_ranges(before: State, after: State) -> Iterator[RemovedRange]:
    is_stricter = after.retention.stricter_than(before.retention).compacts
    start, end = 0 if is_stricter else before.held_from("postponed"), after.held_from("postponed")
    if after.retention.compacts and start < end:
        cut = Cut(Bounds.exactly(end))
        yield RemovedRange("compaction", "now", Bounds.exactly(start), cut, is_certain=False)
