"""The predictor, with a real worker process and a manual clock."""

import asyncio
import math
import os
import random
import signal
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path

import pytest
from msgspec.structs import replace

from sprawl.errors import Unavailable
from sprawl.metrics.capacity import Capacity
from sprawl.predictor.growth import Growth
from sprawl.predictor.predictor import WORK_MODULE, Predictor
from sprawl.predictor.samples import MINUTE
from sprawl.predictor.scaling import Scaling
from sprawl.predictor.topics import TopicRates
from sprawl.system.clock import SECOND_NS, SystemClock
from sprawl.worker.host import Worker
from tests.support.fakes.capacity import FakeStorage
from tests.support.fakes.clock import ManualClock
from tests.support.fakes.plain_node import SAMPLE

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
    """Yield a factory for predictors that share a directory, to simulate restarts."""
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
                # The log grows by one kilobyte per second.
                Growth(lambda: clock.now_ns() // SECOND_NS * 1_000),
                now_ns=clock.now_ns,
                capacity=FakeStorage(clock).monitor,
            )
        )
        return made[-1]

    yield make
    for predictor in made:
        await predictor.stop()


def feed_samples(
    predictor: Predictor, clock: ManualClock, seconds: int, load: Callable[[int], float]
) -> None:
    """Feed one sample per second, using the load as a percentage and as hundreds of messages."""
    for _ in range(seconds):
        clock.advance(SECOND_NS)
        value = load(clock.now_ns() // SECOND_NS)
        predictor.observe(
            replace(SAMPLE, cpu_percent=value, utilization_percent=value, message_rate=100 * value)
        )


def wave(now_s: int) -> float:
    return 50 + 30 * math.sin(2 * math.pi * now_s / 3600)


async def test_forecast_requires_three_samples(new: New, clock: ManualClock) -> None:
    predictor = new()
    feed_samples(predictor, clock, 2, lambda _: 10)
    with pytest.raises(Unavailable) as refused:
        await predictor.forecast("cpu")
    assert refused.value.members == {"points": 2, "needed": 3}
    assert refused.value.retry_after_s == 2
    assert await predictor.points(0) == 2
    assert await predictor.advise() == {}
    assert predictor._worker.pid is None
    feed_samples(predictor, clock, 1, lambda _: 10)
    found = await predictor.forecast("cpu")
    assert list(found.values) == [10] * 60
    assert (found.model_info.model, found.model_info.points) == ("naive", 3)
    assert predictor.trained == {
        "cpu": True, "memory": False, "disk": False, "network": False, "message_rate": False,
        "utilization": False, "saturation": False,
    }  # fmt: skip


@pytest.mark.long
async def test_periodic_load_is_forecast_and_the_model_survives_a_restart(
    new: New, clock: ManualClock
) -> None:
    first = new()
    await first.restore()
    feed_samples(first, clock, 5 * 3600, wave)
    await first.tick()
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
    feed_samples(second, clock, 3, wave)
    model_info = (await second.forecast("cpu")).model_info
    # The saved model was loaded without retraining.
    assert model_info.trained_ns < clock.now_ns() - 2 * SECOND_NS
    check([*(await second.forecast("cpu")).values], 1)


async def test_worker_exit_fails_at_most_one_request(new: New, clock: ManualClock) -> None:
    predictor = new()
    feed_samples(predictor, clock, 20 * MINUTE, wave)
    before = await predictor.forecast("cpu")
    assert predictor._worker.pid is not None
    os.kill(predictor._worker.pid, signal.SIGKILL)
    try:
        after = await predictor.forecast("cpu")
    except Unavailable:
        after = await predictor.forecast("cpu")
    assert after.values == before.values
    assert after.model_info == before.model_info


@pytest.mark.long
@pytest.mark.parametrize("damage", [b"", b"nonsense", None])
async def test_corrupt_model_is_retrained(
    new: New, clock: ManualClock, tmp_path: Path, damage: bytes | None
) -> None:
    first = new()
    await first.restore()
    feed_samples(first, clock, 20 * MINUTE, wave)
    await first.forecast("cpu")
    await first.stop()
    path = tmp_path / "predict" / "cpu.onnx"
    if damage is None:
        path.write_bytes((tmp_path / "predict" / "samples").read_bytes())
    else:
        path.write_bytes(damage)
    second = new()
    await second.restore()
    feed_samples(second, clock, 3, wave)
    found = await second.forecast("cpu")
    assert found.model_info.trained_ns == clock.now_ns()
    assert path.read_bytes() != damage


async def test_forecasts_work_without_a_writable_disk(
    new: New, clock: ManualClock, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "predict").write_text("in the way")
    predictor = new()
    feed_samples(predictor, clock, 20 * MINUTE, wave)
    await predictor.save()
    await predictor.save()
    assert len(caplog.messages) == 1
    assert len((await predictor.forecast("cpu")).values) == 60


async def test_stop_before_restore_preserves_saved_history(
    new: New, clock: ManualClock, tmp_path: Path
) -> None:
    first = new()
    await first.restore()
    feed_samples(first, clock, 20 * MINUTE, wave)
    await first.stop()
    saved = [(tmp_path / "predict" / name).read_bytes() for name in ("samples", "slots")]
    second = new()
    feed_samples(second, clock, 3, wave)
    await second.stop()
    assert [(tmp_path / "predict" / name).read_bytes() for name in ("samples", "slots")] == saved


async def test_corrupt_samples_file_does_not_discard_slot_history(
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
    assert "unreadable samples file" in caplog.text
    assert predictor.slots.data() == first.slots.data()
    feed_samples(predictor, clock, 3, wave)
    assert (await predictor.forecast("disk")).values[0] == 41


async def test_a_sudden_load_is_an_anomaly(new: New, clock: ManualClock) -> None:
    predictor = new()
    rng = random.Random(3)
    feed_samples(predictor, clock, 60 * MINUTE, lambda _: 20 + rng.random())
    assert not predictor.anomalies
    feed_samples(predictor, clock, 2 * MINUTE, lambda _: 90)
    assert [found.resource for found in predictor.anomalies] == [
        "cpu",
        "message_rate",
        "utilization",
        "saturation",
    ]


async def test_only_stale_models_are_retrained(new: New, clock: ManualClock) -> None:
    predictor = new()
    feed_samples(predictor, clock, 20 * MINUTE, wave)
    await predictor.tick()
    first = (await predictor.forecast("cpu")).model_info
    feed_samples(predictor, clock, 5 * MINUTE, wave)
    await predictor.tick()
    assert (await predictor.forecast("cpu")).model_info == first
    feed_samples(predictor, clock, 10 * MINUTE, wave)
    await predictor.tick()
    assert (await predictor.forecast("cpu")).model_info.points > first.points


@pytest.mark.long
async def test_models_of_a_long_history_are_retrained_less_often(
    new: New, clock: ManualClock
) -> None:
    predictor = new()
    feed_samples(predictor, clock, 2_000 * MINUTE, wave)
    first = await predictor.train("cpu")
    for minutes, is_retrained in ((19, False), (2, True)):
        feed_samples(predictor, clock, minutes * MINUTE, wave)
        await predictor.tick()
        assert ((await predictor.forecast("cpu")).model_info != first) == is_retrained


async def test_training_failure_during_shutdown_is_not_logged(
    new: New, clock: ManualClock, caplog: pytest.LogCaptureFixture
) -> None:
    predictor = new()
    feed_samples(predictor, clock, 20 * MINUTE, wave)
    await predictor.stop()
    # The node cancels its tasks only after this.
    await predictor.tick()
    assert not any(predictor.trained.values())
    assert "the worker was stopped" not in caplog.text


@pytest.mark.long
async def test_growth_is_predicted_before_a_peak_only_with_enough_confidence(
    new: New, clock: ManualClock
) -> None:
    predictor = new()
    feed_samples(predictor, clock, 5 * 3600, wave)
    # The first half of each hour is busy.
    await predictor.tick()
    assert predictor.growth.ahead_bytes > 0
    predictor.scaling.thresholds.change({"min_confidence_threshold": 1}, clock.now_ns())
    feed_samples(predictor, clock, MINUTE, wave)
    await predictor.tick()
    assert predictor.growth.ahead_bytes == 0


async def test_gap_in_samples_resets_the_growth_estimate(new: New, clock: ManualClock) -> None:
    predictor = new()
    predictor.growth.ahead_bytes = 1_000_000
    feed_samples(predictor, clock, 3, wave)
    # There are not enough per-minute samples for a forecast yet.
    await predictor.tick()
    assert predictor.growth.ahead_bytes == 0


@pytest.mark.medium
async def test_a_light_load_on_a_busy_host_is_not_told_to_scale_up(
    new: New, clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Capacity, "has_memory_limit", lambda _: False)
    predictor = new()
    light = replace(
        SAMPLE, cpu_percent=100, memory_ratio=0.95, utilization_percent=2, message_rate=6_000
    )
    for _ in range(3 * 3600):
        clock.advance(SECOND_NS)
        predictor.observe(light)
    await predictor.tick()
    actions = [one.action for one in (await predictor.advise()).values()]
    assert actions[0] == "scale_down"
    assert "scale_up" not in actions
    assert predictor.capacity_report("n").usage["cpu"].may_scale_down
    predictor.scaling.thresholds.change({"MsgRateScaleUpThreshold": 5_000}, clock.now_ns())
    clock.advance(MINUTE * SECOND_NS)
    assert (await predictor.advise())["message_rate"].action == "scale_up"


async def test_saturation_is_advised_without_the_worker(new: New, clock: ManualClock) -> None:
    predictor, advice = new(), []
    for load in (100, 100, 100, 100, 75, 10):
        feed_samples(predictor, clock, MINUTE, lambda _, load=load: load)
        await predictor.tick()
        advice.append(predictor.scaling.advisor.stats(clock.now_ns()).advice.get("cpu"))
    assert advice == [None, None, None, 1, 1, None]
    assert predictor._worker.pid is None
