"""A capacity monitor over single-partition topics that a test grows."""

from sprawl.limits import CAPACITY_STEP_S
from sprawl.predictor.capacity.monitor import CapacityMonitor, Counters
from sprawl.predictor.capacity.report import DiskUsage
from sprawl.predictor.capacity.topics import TopicTracker
from sprawl.system.clock import SECOND_NS

_MESSAGE_BYTES = 1_000


class FakeStorage:
    """A disk of 1 GB. Its topics have the limits in ``retention``, but never reach them."""

    def __init__(self, clock):
        self.topics, self.retention = self, {}
        self.is_throttled = False
        self._clock, self._started_ns, self._sizes = clock, clock.now_ns(), {}
        self.monitor = CapacityMonitor(
            lambda: Counters(0, 0, sum(self._sizes.values()), 0, self.is_throttled),
            lambda: DiskUsage(used_bytes=sum(self._sizes.values()), limit_bytes=1e9),
            TopicTracker(self),
            clock.now_ns,
        )

    async def write(self, seconds, step_s=CAPACITY_STEP_S, **bytes_per_s):
        for _ in range(seconds // step_s):
            self._clock.advance(step_s * SECOND_NS)
            for name, rate in bytes_per_s.items():
                self._sizes[name] = self._sizes.get(name, 0) + rate * step_s
            await self.monitor.update()

    def page(self, *_):
        return [self._partition(name) | {"name": name} for name in self._sizes], None

    def get(self, name):
        config = {"retention": self.retention, "ttl_s": 0, "discard": "new"}
        return {
            "name": name,
            "topic_id": name,
            "config": config,
            "partitions": [self._partition(name)],
        }

    def leads_slot(self, _slot):
        return True

    def _partition(self, name):
        size = self._sizes[name]
        return {
            "slot": 0,
            "high_offset": size // _MESSAGE_BYTES,
            "records": size // _MESSAGE_BYTES,
            "bytes": size,
            "oldest_ns": self._started_ns,
            "newest_ns": self._clock.now_ns(),
            "tiers": {"disk": {"bytes": size}},
        }
