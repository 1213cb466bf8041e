"""With a slow cloud uplink, a traffic forecast frees disk space before a burst."""

from pathlib import Path

import numpy as np
import pytest

from sprawl.predictor.growth import Growth, appended_bytes
from sprawl.predictor.samples import MINUTE
from sprawl.predictor.serving import LoadedModel
from sprawl.predictor.training import train_model
from tests.unit.log.test_cleaning import SECOND, House

_BOUND = 1 << 24
_MESSAGE = b'{"payload":"%s"}' % (b"." * 50_000)
# Upload capacity per minute: half of the burst rate.
_LINE_BYTES = 325_000
_BEGIN, _END = 24 * 60 + 20, 25 * 60 + 15


def _count(minute: int) -> int:
    """Return the message count of a minute. Each hour starts with a 15-minute burst."""
    return 13 if minute % 60 < 15 else 1


class Line:
    """A slow uploader that moves one window at a time."""

    def __init__(self, house: House) -> None:
        self._house = house
        self._is_asked = False
        self._free_at = 0.0

    def make_room(self, *, ahead_bytes: int = 0) -> None:
        assert (ahead_bytes > 0) == (self._house.tier.maintenance.state == "ok")
        self._is_asked = True

    async def work(self, minute: int) -> None:
        (oldest, *_) = self._house.tier.windows.all
        is_evicted = oldest.end_lsn <= self._house.engine.tail_lsn()
        if self._is_asked and is_evicted and minute >= self._free_at:
            await self._house.tier.maintenance.release_to_cloud(oldest)
            self._free_at = minute + (oldest.end_lsn - oldest.first_lsn) / _LINE_BYTES
        self._is_asked = False


async def _publish(house: House) -> bool:
    """Publish one message. Return False if it is rejected for lack of space."""
    while True:
        house.now_ns += SECOND
        answer, _ = house.engine.publish_json("a", _MESSAGE, house.now_ns)
        house.engine.end_tick(house.now_ns)
        house.tier.committer.wake()
        if b"disk_behind" not in answer:
            return b'"offset"' in answer
        await house.tier.synced.wait(house.engine.head_lsn())
        # Seal, so that memory can be freed.
        await house.tier.sealer.seal_until_now()


async def _refused(directory: Path, *, has_forecasts: bool) -> int:
    """Count the rejected publishes of a burst, with the disk 80% full half an hour earlier."""
    house = House(directory, 1, disk_bytes_max=_BOUND, cloud_age_s=10**6)
    house.open()
    line, growth = Line(house), Growth(lambda: appended_bytes(house.engine.stats()["counters"]))
    house.tier.use_cloud(lambda _want, _done: None, line.make_room)
    if has_forecasts:
        house.tier.use_forecast(lambda: growth.ahead_bytes)
    while house.engine.head_lsn() < 0.78 * _BOUND:
        assert await _publish(house)
        growth.add(1)
    past = [_count(minute) / MINUTE for minute in range(_BEGIN)]
    model = LoadedModel(train_model("message_rate", np.array(past), MINUTE, (60,), 0))
    refused = 0
    for minute in range(_BEGIN, _END):
        for _ in range(_count(minute)):
            refused += not await _publish(house)
        past.append(_count(minute) / MINUTE)
        rates, _, _ = model.forecast(np.array(past))
        growth.expect(rates.tolist(), float(np.mean(past[-60:])))
        await house.tier.maintain()
        await line.work(minute)
    await house.tier.stop()
    return refused


async def test_forecast_burst_is_not_rejected(
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    assert await _refused(tmp_path_factory.mktemp("without"), has_forecasts=False) > 20
    assert await _refused(tmp_path_factory.mktemp("with"), has_forecasts=True) == 0
