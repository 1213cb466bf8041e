"""A mirror's state shows a stopped copier and a lost source, also on a new coordinator."""

from sprawl.broker.mirrors.status import MirrorMonitor, MirrorPartitionReport
from sprawl.metrics.labeled import MirrorValues
from sprawl.system.clock import SECOND_NS


class Coordinator:
    """An engine with one mirror of two partitions, and a clock."""

    def __init__(self):
        self.now_s, self.is_leader = 0, True
        self.mirrors = self.topics = self
        self.monitor = MirrorMonitor(self, lambda: self.now_s * SECOND_NS, lambda: self.now_s)

    def get(self, name):
        return name, 7, 2, "east", ""

    def active(self):
        return [self.get("t")]

    def entry(self, name):
        return name, "id", 0, 2

    def leads_slot(self, _slot):
        return self.is_leader

    def report(self, *fields):
        self.monitor.record("t", [MirrorPartitionReport(*fields)])

    def status(self):
        found = self.monitor.describe("t")
        return found["state"], found["lag"]

    async def metrics(self):
        await self.monitor.sample()
        return self.monitor.metrics(bool)


async def test_a_topic_has_the_worst_state_of_its_partitions():
    node = Coordinator()
    node.report(0, 9, 9, 0)
    assert node.status() == ("pending", None)
    node.report(1, 5, 5, 50)
    assert node.status() == ("current", 0)
    node.now_s = 11
    assert node.status() == ("disconnected", None)
    node.now_s = 61
    node.report(1, 8, 5, 0)
    assert node.status() == ("stopped", None)
    node.report(1, 8, 5, 0, "too large")
    assert node.status() == ("failed", None)
    assert await node.metrics() == {"t": MirrorValues(1, 1, 3, 61)}
    assert node.monitor.metrics(lambda _name: False) == {}


async def test_a_new_coordinator_notices_that_no_copier_reports():
    node = Coordinator()
    node.now_s, node.is_leader = 1_000, False
    assert await node.metrics() == {}
    node.is_leader = True
    assert node.status() == ("pending", None)
    node.now_s += 61
    assert node.status() == ("stopped", None)
    assert (await node.metrics())["t"].stalled_partitions == 2


def test_a_partition_is_current_only_while_its_comparison_is_valid():
    node = Coordinator()
    for partition in range(2):
        node.report(partition, 9, 9, 0, None, 10)
    assert node.status() == ("current", 0)
    node.now_s = 10
    assert node.status() == ("pending", 0)
    node.report(0, 9, 9, 0, None, 0, "ACLs: timed out")
    first = node.monitor.describe("t")["partitions"][0]
    assert (first["state"], first["note"]) == ("pending", "ACLs: timed out")
