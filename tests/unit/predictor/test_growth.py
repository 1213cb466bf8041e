"""Log growth estimates for the next hour."""

from pathlib import Path

import pytest

from sprawl.limits import SLOTS_COUNT
from sprawl.predictor.growth import Growth, appended_bytes
from tests.support.storage.copies import copy_log, feed
from tests.support.storage.local import Storage


def _growth(messages: int, message_bytes: int) -> Growth:
    """Return an estimator that has observed the given traffic."""
    appended = iter((1_000, 1_000 + messages * message_bytes))
    growth = Growth(lambda: next(appended))
    growth.add(messages)
    return growth


def test_burst_needs_space_for_its_excess_over_the_average() -> None:
    growth = _growth(100, 250)
    growth.expect([10.0] * 30 + [90.0] * 20 + [10.0] * 10, 36.667)
    # Outflow during the preceding half hour offsets part of the burst.
    assert growth.ahead_bytes == pytest.approx((20 * 53.333 - 30 * 26.667) * 60 * 250, rel=0.001)


@pytest.mark.parametrize("rates", [[50.0] * 60, [50.0 - at for at in range(60)]])
def test_load_without_growth_needs_no_extra_space(rates: list[float]) -> None:
    growth = _growth(100, 250)
    growth.expect([100.0] * 60, 50.0)
    assert growth.ahead_bytes > 0
    growth.expect(rates, 50.0)
    assert growth.ahead_bytes == 0


def test_estimate_is_zero_before_the_first_message() -> None:
    growth = Growth(lambda: 1_000)
    growth.add(0)
    growth.expect([100.0] * 60, 0.0)
    assert growth.ahead_bytes == 0


async def test_message_size_counts_only_on_the_leader(
    tmp_path: Path,
) -> None:
    first, second = tmp_path / "first", tmp_path / "second"
    first.mkdir()
    second.mkdir()
    storage = Storage(first, 1)
    storage.open()
    await copy_log(storage, second)
    twin = Storage(second, 2, storage.now_ns)
    twin.open()

    def grown(one: Storage) -> tuple[int, int]:
        return one.engine.head_lsn(), appended_bytes(one.engine.stats()["counters"])

    before = [grown(storage), grown(twin)]
    await storage.publish("t", 10)
    slots = [(slot, 1) for slot in range(SLOTS_COUNT)]
    twin.engine.replicas.follow(slots, 0, twin.now_ns)
    storage.engine.replicas.lead(slots, [(0, True)], storage.now_ns)
    await feed(storage, twin)
    (led_log, led), (copied_log, copied_bytes) = (
        (end - start, own - own_before)
        for (end, own), (start, own_before) in zip(
            (grown(storage), grown(twin)), before, strict=True
        )
    )
    assert led == pytest.approx(led_log, rel=0.1)
    assert copied_log > 10 * 2_000
    assert copied_bytes == 0
    await storage.tier.stop()
    await twin.tier.stop()
