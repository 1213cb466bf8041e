"""With a slow cloud uplink, a traffic forecast frees disk space before a burst."""

from pathlib import Path

import numpy as np
import pytest

from sprawl.predictor.growth import Growth, appended_bytes
from sprawl.predictor.samples import MINUTE
from sprawl.predictor.serving import LoadedModel
from sprawl.predictor.training import train_model
from tests.support.storage.local import SECOND, Storage

_BOUND = 1 << 24
_MESSAGE = b'{"payload":"%s"}' % (b"." * 50_000)
# Upload capacity per minute: half of the burst rate.
_UPLOAD_BYTES = 325_000
_BEGIN, _END = 24 * 60 + 20, 25 * 60 + 15


def _count(minute: int) -> int:
    """Return the message count of a minute. Each hour starts with a 15-minute burst."""
    return 13 if minute % 60 < 15 else 1


class Uploader:
    """A slow uploader that moves one window at a time."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._is_asked = False
        self._free_at = 0.0

    def make_room(self, *, ahead_bytes: int = 0) -> None:
        assert (ahead_bytes > 0) == (self._storage.tier.maintenance.limit.state == "ok")
        self._is_asked = True

    async def work(self, minute: int) -> None:
        (oldest, *_) = self._storage.tier.windows.all
        is_evicted = oldest.end_lsn <= self._storage.engine.storage.tail_lsn()
        if self._is_asked and is_evicted and minute >= self._free_at:
            await self._storage.tier.maintenance.release_to_cloud(oldest)
            self._free_at = minute + (oldest.end_lsn - oldest.first_lsn) / _UPLOAD_BYTES
        self._is_asked = False


async def _publish(storage: Storage) -> bool:
    """Publish one message. Return False if it is rejected for lack of space."""
    while True:
        storage.now_ns += SECOND
        answer, _ = storage.engine.publish_json("a", _MESSAGE, storage.now_ns)
        storage.engine.end_tick(storage.now_ns)
        storage.tier.committer.wake()
        if b"disk_behind" not in answer:
            return b'"offset"' in answer
        await storage.tier.synced.wait(storage.engine.head_lsn())
        # Seal, so that memory can be freed.
        await storage.tier.sealer.seal_until_now()


async def _rejected(directory: Path, *, has_forecasts: bool) -> int:
    """Count the rejected publishes of a burst, with the disk 80% full half an hour earlier."""
    storage = Storage(directory, 1, disk_bytes_max=_BOUND, cloud_age_s=10**6)
    storage.open()
    uploader, growth = (
        Uploader(storage),
        Growth(lambda: appended_bytes(storage.engine.stats()["counters"])),
    )
    storage.tier.use_cloud(lambda _want, _done: None, uploader.make_room)
    if has_forecasts:
        storage.tier.use_forecast(lambda: growth.ahead_bytes)
    while storage.engine.head_lsn() < 0.78 * _BOUND:
        assert await _publish(storage)
        growth.add(1)
    past = [_count(minute) / MINUTE for minute in range(_BEGIN)]
    model = LoadedModel(train_model("message_rate", np.array(past), MINUTE, (60,), 0))
    rejected = 0
    for minute in range(_BEGIN, _END):
        for _ in range(_count(minute)):
            rejected += not await _publish(storage)
        past.append(_count(minute) / MINUTE)
        rates, _, _ = model.forecast(np.array(past))
        growth.expect(rates.tolist(), float(np.mean(past[-60:])))
        await storage.tier.maintain()
        await uploader.work(minute)
    await storage.tier.stop()
    return rejected


@pytest.mark.medium
async def test_forecast_burst_is_not_rejected(
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    assert await _rejected(tmp_path_factory.mktemp("without"), has_forecasts=False) > 0
    assert await _rejected(tmp_path_factory.mktemp("with"), has_forecasts=True) == 0
