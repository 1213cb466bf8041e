"""The node's side of the predictor over a real worker process, in a time of its own."""

import asyncio
import math
import os
import random
import signal
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path

import pytest
from msgspec.structs import replace

from sprawl.clock import SECOND_NS, ManualClock, SystemClock
from sprawl.errors import Unavailable
from sprawl.predictor.growth import Growth
from sprawl.predictor.predictor import WORK_MODULE, Predictor
from sprawl.predictor.samples import MINUTE
from sprawl.predictor.scaling import Scaling
from sprawl.predictor.topics import TopicRates
from sprawl.worker.host import Worker
from tests.models.plain_node import SAMPLE

START_NS = 1_800_000_000 * SECOND_NS
New = Callable[[], Predictor]


class NoTopics:
    """A log without messages."""

    def busiest(
        self, since: int, looks_max: int, count_max: int, watched: Sequence[str]
    ) -> tuple[list[tuple[str, int]], int]:
        assert looks_max > 0 < count_max > len(watched)
        return [], since


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock(START_NS)


@pytest.fixture
async def new(tmp_path: Path, clock: ManualClock) -> AsyncIterator[New]:
    """Makes predictors of one directory, one life after the other."""
    made: list[Predictor] = []

    def make() -> Predictor:
        worker = Worker(
            [WORK_MODULE],
            spawn=lambda name, work: asyncio.get_running_loop().create_task(work, name=name),
            clock=SystemClock(),
            rng=random.Random(7),
        )
        scaling = Scaling({}, "default", file=None, reload_s=300, now_ns=clock.now_ns)
        made.append(
            Predictor(
                worker,
                tmp_path / "predict",
                scaling,
                TopicRates(NoTopics()),
                # Each second brings a kilobyte.
                Growth(lambda: clock.now_ns() // SECOND_NS * 1_000),
                now_ns=clock.now_ns,
            )
        )
        return made[-1]

    yield make
    for predictor in made:
        await predictor.stop()


def live(
    predictor: Predictor, clock: ManualClock, seconds: int, load: Callable[[int], float]
) -> None:
    """So many seconds of a load in percent and in hundreds of messages."""
    for _ in range(seconds):
        clock.advance(SECOND_NS)
        value = load(clock.now_ns() // SECOND_NS)
        predictor.observe(replace(SAMPLE, cpu_percent=value, message_rate=100 * value))


def wave(now_s: int) -> float:
    return 50 + 30 * math.sin(2 * math.pi * now_s / 3600)


async def test_three_samples_are_a_forecast_and_two_are_not(new: New, clock: ManualClock) -> None:
    predictor = new()
    live(predictor, clock, 2, lambda _: 10)
    with pytest.raises(Unavailable) as refused:
        await predictor.forecast("cpu")
    assert refused.value.members == {"points": 2, "needed": 3}
    assert refused.value.retry_after_s == 2
    assert await predictor.points(0) == 2
    assert await predictor.advise() == {}
    assert predictor.worker_pid is None
    live(predictor, clock, 1, lambda _: 10)
    found = await predictor.forecast("cpu")
    assert list(found.values) == [10] * 60
    assert (found.learnt.model, found.learnt.points) == ("naive", 3)
    assert predictor.trained == {
        "cpu": True, "memory": False, "disk": False, "network": False, "message_rate": False,
    }  # fmt: skip


async def test_hours_of_a_wave_are_forecast_as_one_and_survive_a_restart(
    new: New, clock: ManualClock
) -> None:
    first = new()
    await first.restore()
    live(first, clock, 5 * 3600, wave)
    await first.look()
    assert all(first.trained.values())
    assert set(first.scaling.advisor.latest) == {"cpu", "memory", "message_rate", "network"}

    def check(found: list[float], scale: float) -> None:
        now_s = clock.now_ns() // SECOND_NS
        off = [abs(v - scale * wave(now_s + MINUTE * (i + 1))) for i, v in enumerate(found)]
        assert max(off) < 8 * scale

    check([*(await first.forecast("cpu")).values], 1)
    check([*(await first.forecast("message_rate")).values], 100)
    await first.stop()
    second = new()
    await second.restore()
    assert all(second.trained.values())
    live(second, clock, 3, wave)
    learnt = (await second.forecast("cpu")).learnt
    # The model of the life before: nothing was trained.
    assert learnt.trained_ns < clock.now_ns() - 2 * SECOND_NS
    check([*(await second.forecast("cpu")).values], 1)


async def test_the_end_of_the_worker_costs_one_answer_at_most(new: New, clock: ManualClock) -> None:
    predictor = new()
    live(predictor, clock, 20 * MINUTE, wave)
    before = await predictor.forecast("cpu")
    assert predictor.worker_pid is not None
    os.kill(predictor.worker_pid, signal.SIGKILL)
    try:
        after = await predictor.forecast("cpu")
    except Unavailable:
        after = await predictor.forecast("cpu")
    assert after.values == before.values
    assert after.learnt == before.learnt


@pytest.mark.parametrize("damage", [b"", b"nonsense", None])
async def test_a_damaged_model_is_made_anew(
    new: New, clock: ManualClock, tmp_path: Path, damage: bytes | None
) -> None:
    first = new()
    await first.restore()
    live(first, clock, 20 * MINUTE, wave)
    await first.forecast("cpu")
    await first.stop()
    path = tmp_path / "predict" / "cpu.onnx"
    if damage is None:
        path.write_bytes((tmp_path / "predict" / "samples").read_bytes())
    else:
        path.write_bytes(damage)
    second = new()
    await second.restore()
    live(second, clock, 3, wave)
    found = await second.forecast("cpu")
    assert found.learnt.trained_ns == clock.now_ns()
    assert path.read_bytes() != damage


async def test_without_a_disk_that_writes_it_forecasts_all_the_same(
    new: New, clock: ManualClock, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "predict").write_text("in the way")
    predictor = new()
    live(predictor, clock, 20 * MINUTE, wave)
    await predictor.keep()
    await predictor.keep()
    assert len(caplog.messages) == 1
    assert len((await predictor.forecast("cpu")).values) == 60


async def test_a_stop_before_all_is_taken_up_leaves_what_was_kept(
    new: New, clock: ManualClock, tmp_path: Path
) -> None:
    first = new()
    await first.restore()
    live(first, clock, 20 * MINUTE, wave)
    await first.stop()
    kept = [(tmp_path / "predict" / name).read_bytes() for name in ("samples", "slots")]
    second = new()
    live(second, clock, 3, wave)
    await second.stop()
    assert [(tmp_path / "predict" / name).read_bytes() for name in ("samples", "slots")] == kept


async def test_damaged_samples_begin_anew_and_slots_do_not(
    new: New, clock: ManualClock, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    first = new()
    await first.restore()
    for _ in range(2):
        first.slots.add({7: 5_000.0})
        clock.advance(MINUTE * SECOND_NS)
    first.slots.add({})
    await first.stop()
    (tmp_path / "predict" / "samples").write_bytes(b"sprawl samples 1 no")
    predictor = new()
    await predictor.restore()
    assert "the samples of the load begin anew" in caplog.text
    assert predictor.slots.data() == first.slots.data()
    live(predictor, clock, 3, wave)
    assert (await predictor.forecast("disk")).values[0] == 41


async def test_a_sudden_load_is_an_anomaly(new: New, clock: ManualClock) -> None:
    predictor = new()
    rng = random.Random(3)
    live(predictor, clock, 60 * MINUTE, lambda _: 20 + rng.random())
    assert not predictor.anomalies
    live(predictor, clock, 2 * MINUTE, lambda _: 90)
    assert [found.resource for found in predictor.anomalies] == ["cpu", "message_rate"]


async def test_old_models_are_trained_anew_and_young_ones_are_not(
    new: New, clock: ManualClock
) -> None:
    predictor = new()
    live(predictor, clock, 20 * MINUTE, wave)
    await predictor.look()
    first = (await predictor.forecast("cpu")).learnt
    live(predictor, clock, 5 * MINUTE, wave)
    await predictor.look()
    assert (await predictor.forecast("cpu")).learnt == first
    live(predictor, clock, 10 * MINUTE, wave)
    await predictor.look()
    assert (await predictor.forecast("cpu")).learnt.points > first.points


async def test_a_model_that_a_stop_prevents_is_not_told_of(
    new: New, clock: ManualClock, caplog: pytest.LogCaptureFixture
) -> None:
    predictor = new()
    live(predictor, clock, 20 * MINUTE, wave)
    await predictor.stop()
    # The node ends its tasks after this.
    await predictor.look()
    assert not any(predictor.trained.values())
    assert "the worker was stopped" not in caplog.text


async def test_room_is_wanted_before_a_busy_time_unless_it_is_not_sure(
    new: New, clock: ManualClock
) -> None:
    predictor = new()
    live(predictor, clock, 5 * 3600, wave)
    # Of each hour the first half is the busy one.
    await predictor.look()
    assert predictor.growth.ahead_bytes > 0
    predictor.scaling.thresholds.change({"min_confidence_threshold": 1}, clock.now_ns())
    live(predictor, clock, MINUTE, wave)
    await predictor.look()
    assert predictor.growth.ahead_bytes == 0


async def test_what_was_forecast_before_a_gap_makes_no_room_after_it(
    new: New, clock: ManualClock
) -> None:
    predictor = new()
    predictor.growth.ahead_bytes = 1_000_000
    live(predictor, clock, 3, wave)
    # There are no minutes yet to forecast from.
    await predictor.look()
    assert predictor.growth.ahead_bytes == 0
