"""The response to a filling disk, against a model of the log and its limit."""

from types import SimpleNamespace
from typing import Any, cast

import pytest

from sprawl._native import Engine
from sprawl.cloud.pressure.monitor import DiskPressure, publish_rate_limit
from sprawl.cloud.pressure.throttle import PublishThrottle
from sprawl.limits import MIB

WINDOW_BYTES = 25 * MIB


class Node:
    """Stands in for the log, the disk limit and the cloud tier. The queue is the engine's."""

    bytes_max = 1000 * MIB

    def __init__(self) -> None:
        self.now_s, self.lsn, self.dropped_bytes, self.ahead_bytes = 0.0, 0, 0, 0
        self.is_expedited = False
        self.engine = Engine(
            memory_bytes_max=16 * MIB,
            chunk_bytes=MIB,
            dedup_keys_max=1,
            topics_max=1,
            seed=1,
            node_id="n",
        )
        engine = SimpleNamespace(head_lsn=self.head_lsn, throttle=self.engine.throttle)
        self.throttle = PublishThrottle(cast("Any", engine), lambda: self.now_s)
        self.pressure = DiskPressure(self, cast("Any", self), cast("Any", self))

    def head_lsn(self) -> int:
        return self.lsn

    @property
    def headroom_bytes(self) -> int:
        return max(0, 950 * MIB - self.lsn + self.dropped_bytes)

    def shortfall_bytes(self, forecast_bytes: int) -> int:
        return self.lsn - self.dropped_bytes + min(forecast_bytes, 500 * MIB) - 800 * MIB

    def make_room(self, *, ahead_bytes: int = 0) -> None:
        self.ahead_bytes = ahead_bytes

    def expedite_uploads(self) -> None:
        self.is_expedited = True

    def publish(self, size: int, replicated_bytes_per_s: int = 0) -> float:
        """Append ``size`` bytes once they are admitted, and return the time that they waited."""
        ticket, started_s = None, self.now_s
        while ticket := self.engine.throttle.queue_transaction(ticket, size, int(self.now_s * 1e9))[
            0
        ]:
            self.now_s += 0.02
            self.lsn += replicated_bytes_per_s // 50
            self.throttle.grant()
        self.lsn += size
        return self.now_s - started_s


async def test_response_escalates_and_ends() -> None:
    node, stages = Node(), []
    for lsn in (0, 100, 420, 500):
        node.lsn = lsn * MIB
        node.pressure.update()
        stages.append((node.ahead_bytes > 0, node.is_expedited, node.engine.is_throttling))
    assert stages == [(False, False, False)] * 2 + [(True, True, False), (True, True, True)]
    node.dropped_bytes, node.is_expedited = node.lsn, False
    node.pressure.update()
    node.throttle.grant()
    assert (node.is_expedited, node.engine.is_throttling) == (False, False)


@pytest.mark.medium
@pytest.mark.parametrize("upload_bytes_per_s", [3 * MIB, 30 * MIB, 300 * MIB])
async def test_publisher_settles_at_the_upload_rate(upload_bytes_per_s: int) -> None:
    node = Node()
    while node.lsn < 2 * node.bytes_max:
        node.pressure.update()
        # Unthrottled, the publisher sends 1 GiB/s. Uploads free whole windows.
        node.publish(MIB // 4)
        node.now_s += 1 / 4096
        node.dropped_bytes = int(node.now_s * upload_bytes_per_s) // WINDOW_BYTES * WINDOW_BYTES
        assert node.headroom_bytes > 0
    assert node.lsn - node.dropped_bytes > node.bytes_max / 2
    assert 0 < node.throttle.throttled_s <= node.now_s


@pytest.mark.parametrize("zone_bytes", [2 * MIB, 7 * MIB, 256 * MIB])
def test_a_zone_of_any_size_outlasts_two_permits(zone_bytes: int) -> None:
    headroom_bytes, ticks = zone_bytes, 0
    while headroom_bytes > 0:
        headroom_bytes -= publish_rate_limit(headroom_bytes, zone_bytes) // 50
        ticks += 1
    assert 16 < ticks / 50 < 30


async def test_uploads_run_ahead_while_throttling_hides_the_demand() -> None:
    node = Node()
    node.lsn = 810 * MIB
    node.pressure.update()
    assert node.engine.is_throttling
    assert node.ahead_bytes == 450 * MIB


async def test_a_publish_waits_for_four_seconds_at_most() -> None:
    node = Node()
    node.throttle.set_limit(lambda: MIB)
    waits = [node.publish(size) for size in (8 * MIB, MIB, 1)]
    assert waits == pytest.approx([0, 4, 1], abs=0.05)


@pytest.mark.parametrize(("replicated", "wait_s"), [(0, 0.5), (MIB // 2, 1), (10 * MIB, 2)])
async def test_replication_uses_up_to_three_quarters_of_the_rate(
    replicated: int, wait_s: float
) -> None:
    node = Node()
    node.throttle.set_limit(lambda: MIB)
    node.publish(MIB // 2)
    assert node.publish(1, replicated) == pytest.approx(wait_s, abs=0.1)
