"""Subscriptions that stall over a real log under a clock that the test moves: warned in time, and not without a reason."""

import math
import random
from typing import Final, Literal, NamedTuple

import pytest

from sprawl._native import encode_batch
from sprawl.clock import SECOND_NS
from sprawl.predictor.loss import Loss
from tests.unit.delivery.test_delivery import Desk

STEP_S: Final = 60
BEFORE_S: Final = 600
MEMORY_BYTES: Final = 1 << 22
Shape = Literal["even", "wave", "bursts", "rising"]
SHAPES: Final[tuple[Shape, ...]] = ("even", "wave", "bursts", "rising")
CAUSES: Final = ("age", "count", "bytes", "memory")


class Stall(NamedTuple):
    """How a stall came out, in seconds since it began; ``early`` counts warnings before that."""

    warned_s: int | None
    lost_s: int | None
    early: int


class World:
    """One topic whose traffic has a shape, and a consumer that takes all of it until it stalls."""

    def __init__(self, number: int, cause: str, *, holds: bool = False) -> None:
        rng = self._rng = random.Random(number)  # a simulation
        self._shape = SHAPES[number // len(CAUSES) % len(SHAPES)]
        # Messages that are kept, and the seconds that so many take to come, on the mean.
        self.kept, self.life_s = rng.randint(50, 500), rng.randint(1_800, 6 * 3_600)
        self.size = MEMORY_BYTES // self.kept if cause == "memory" else 100
        self.desk = Desk()
        retention = {
            "age": {"age_s": self.life_s},
            "count": {"count": self.kept},
            "bytes": {"bytes": self.kept * (self.size + 200)},
            "memory": {},
        }[cause]
        self.desk.engine.topic_put("jobs", {"retention": retention})
        self.desk.put("work", ack="none", order="none", hold_retention=holds)
        self._phase = rng.random()

    def step(self) -> None:
        """A minute passes, with what comes in it."""
        at = self.desk.now_ns / SECOND_NS / self.life_s + self._phase
        weight = {
            "even": 1.0,
            "wave": 1 + 0.8 * math.sin(2 * math.pi * at),
            "bursts": 4.0 if at * 8 % 1 < 0.25 else 0.0,
            "rising": 0.5 + at % 1,
        }[self._shape]
        mean = self.kept / self.life_s * STEP_S * weight
        count = int(self._rng.gammavariate(mean, 1) + self._rng.random()) if mean else 0
        self.desk.publish("jobs", *[{"payload": "x" * self.size}] * count)
        self.desk.now_ns += STEP_S * SECOND_NS
        while self.desk.engine.sweep(self.desk.now_ns):
            pass
        self.desk.tick()

    def take(self) -> None:
        """The consumer has all there is."""
        live, ask = self.desk.all.ask("work", "json", messages_max=1_000, bytes_max=1 << 30)
        while live.take(ask) is not None:
            pass

    @property
    def low(self) -> int:
        """The oldest message that is there."""
        info = self.desk.engine.topic_get("jobs")
        assert info is not None
        return info["partitions"][0]["low_offset"]


def stall(number: int, cause: str, *, holds: bool = False) -> Stall:
    """A consumer keeps up for a while, then takes nothing until messages are gone."""
    world, early = World(number, cause, holds=holds), 0
    for _ in range(30):
        world.step()
        early += world.desk.all.losses.near_count
        world.take()
    live = world.desk.all.table.get("work")
    floor = live.native.partition_stats(0, 1)[0].floor if live.native.partitions_count else 0
    warned_s = None
    for at_s in range(0, 4 * world.life_s, STEP_S):
        world.step()
        if warned_s is None and world.desk.all.losses.near_count:
            warned_s = at_s
        if world.low > floor:
            return Stall(warned_s, at_s, early)
    return Stall(warned_s, None, early)


@pytest.mark.long
def test_a_stall_is_told_ten_minutes_before_messages_are_lost() -> None:
    stalls = [stall(number, CAUSES[number % len(CAUSES)]) for number in range(100)]
    lost = [(one.warned_s, one.lost_s) for one in stalls if one.lost_s is not None]
    assert len(lost) >= 95, "the simulation loses messages"
    in_time = [warned for warned, at in lost if warned is not None and at - warned >= BEFORE_S]
    assert len(in_time) >= 0.95 * len(lost), stalls
    assert sum(one.early > 0 for one in stalls) <= 1, "who keeps up is left alone"


@pytest.mark.parametrize("cause", ["age", "count", "bytes"])
def test_who_holds_retention_loses_nothing_and_is_not_warned(cause: str) -> None:
    assert stall(3, cause, holds=True) == Stall(None, None, 0)


def test_a_subscription_is_warned_of_once_until_there_is_room(
    caplog: pytest.LogCaptureFixture,
) -> None:
    world = World(1, "count")
    losses, live = world.desk.all.losses, world.desk.all.table.get("work")
    for told in (1, 2):
        while not losses.near_count:
            world.step()
        world.step()
        (record,) = [one for one in caplog.records if one.levelname == "WARNING"][told - 1 :]
        assert "subscription work is behind" in record.getMessage()
        assert live.loss is not None and live.loss.cause == "count"
        assert 0 < losses.times_s()["work"] <= 2 * 1_800
        world.take()
        world.step()
        assert not losses.near_count


def test_near_a_loss_lasts_until_there_is_room_again() -> None:
    loss = Loss(2_000 * SECOND_NS, "age", 0.45)
    assert loss.is_near(0, was_near=True) and not loss.is_near(0)
    assert not Loss(2_000 * SECOND_NS, "age", 0.9).is_near(0)
    assert not Loss(4_000 * SECOND_NS, "age", 0.9).is_near(0, was_near=True)
    assert not Loss(10 * SECOND_NS, "age", 0.3).is_near(0, was_near=True)


def test_offsets_that_a_crash_skipped_are_no_messages() -> None:
    desk = Desk(has_disk=True)
    kept = {"count": 10_000, "bytes": 1 << 20}
    desk.engine.topic_put("jobs", {"durability": "memory", "retention": kept})
    desk.put("work")
    live, _ = desk.all.ask("work", "json", messages_max=1, bytes_max=1)
    desk.publish("jobs", *[{"payload": "x"}] * 100)
    # As a start finds it: the partition goes on far above its newest message.
    desk.engine.finish_restore([(1 << 40, 1)], [])
    desk.now_ns += 3_600 * SECOND_NS
    desk.tick()
    (standing,) = live.native.partition_stats(0, 1)
    assert (standing.end > 1 << 24, standing.behind, standing.backlog) == (True, 100, 100)
    assert live.loss is not None
    assert live.loss.share == 100 / 10_000


def test_messages_of_which_many_share_a_byte_are_looked_at_like_others() -> None:
    desk, count = Desk(), 10_000
    desk.engine.topic_put("jobs", {"retention": {"bytes": 100_000}})
    batch = encode_batch([(None, b"x", None, 0)] * count, codec=4)
    assert len(batch) < count
    head = (
        "POST /v1/topics/jobs/messages HTTP/1.1\r\nHost: n\r\n"
        f"Content-Type: application/x-sprawl-batch\r\nContent-Length: {len(batch)}\r\n\r\n"
    )
    desk.engine.connection(1, True, "", 0).receive(head.encode() + batch, desk.now_ns)
    desk.put("work")
    desk.all.seek("work", [("jobs", 0, count - 1)])
    assert desk.all.table.get("work").native.partition_stats(0, 1)[0].bytes == 0
    for _ in range(100):
        desk.now_ns += SECOND_NS
        desk.tick()
    assert not desk.all.losses.near_count
