"""Listings, counts, promotions and late acks agree with the reference model, and have bounded cost."""

import asyncio
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sprawl._native import AckRequest
from sprawl.delivery.rpc.stats import collect_stats
from sprawl.system.clock import SECOND_NS
from tests.models.delivery import DeliveryModel, Job
from tests.support.fakes.delivery import DeliveryHarness, parse_messages

pytestmark = pytest.mark.medium

STATES = ("waiting", "delayed", "blocked", "leased")
LEASE_S = 30


class Scenario:
    """Applies the same operations to a subscription and to the model."""

    def __init__(self, seed=0, **config):
        self.random, self.config, self.harness = Random(seed), config, DeliveryHarness()
        self.model = DeliveryModel(self.harness.now_ns)
        self.due_times, self.deliveries, self.edits_count = [], [], 0
        self.restore()

    @property
    def live(self):
        return self.harness.all.table.get("work")

    def restore(self):
        """Edit the subscription, which encodes and decodes its progress."""
        self.edits_count += 1
        self.harness.put(
            "work", replaces=True, lease_s=self.edits_count, max_attempts=0, **self.config
        )
        self.is_replayed = False

    def publish(self):
        key, delay_s = self.random.choice("abcde"), self.random.choice([0, 0, 15, 5_000])
        self.harness.publish("jobs", {"payload": "", "key": key, "delay_s": delay_s})
        due_ns = self.harness.now_ns + delay_s * SECOND_NS
        ordering_key = key if self.config["order"] == "key" else None
        self.model.jobs[len(self.due_times)] = Job(ordering_key, due_ns, delay_s > 0)
        self.due_times.append(due_ns if delay_s else None)

    def take(self, count):
        live, options = self.harness.all.open_consumer(
            "work", "json", messages_max=count, bytes_max=1 << 20, lease_s=LEASE_S
        )
        while (batch := live.take(options)) is None and not live.is_exhausted:
            pass
        return parse_messages(batch)

    def pull(self, count=1):
        messages = self.take(count)
        self.is_replayed |= len(messages) < count
        for message in messages:
            self.model.deliver(message["offset"], LEASE_S * SECOND_NS)
        self.deliveries += messages
        return messages

    def wait(self, seconds=20):
        self.harness.now_ns += seconds * SECOND_NS
        self.model.advance(self.harness.now_ns)
        self.live.expire_leases()

    def respond(self):
        if not self.deliveries:
            return
        message, is_late = self.random.choice(self.deliveries[-8:]), self.random.random() < 0.7
        verb, seconds = self.random.choice([("ack", 0), ("nack", 0), ("nack", 900), ("extend", 30)])
        # Fair delivery parks expired leases. Until the replay, only an ack can reach those.
        is_late &= verb == "ack" or self.is_replayed or not self.config.get("fair")
        # After a restore, another message may have taken the key of an expired, delayed one.
        job = self.model.jobs.get(message["offset"])
        is_late &= verb == "ack" or not (job and job.was_delayed and job.ordering_key)
        ns = seconds * SECOND_NS
        expected = self.model.respond(
            verb, message["offset"], message["attempt"], ns, is_late=is_late
        )
        request = AckRequest(
            verb, [message["ack_id"]], None if verb == "ack" else seconds, "", is_late
        )
        assert self.live.queue.acknowledge(request)[0] == [expected]

    def promote(self):
        native, offset = self.live.native, self.random.randrange(len(self.due_times))
        partition = native.states()[0][:2]
        is_promoted = native.promote(partition, offset, self.due_times[offset], self.harness.now_ns)
        assert is_promoted == self.model.promote(offset)

    def steps(self, state, count_max=3):
        live, start = self.live, (0, 0, 0)
        while start is not None:
            step = live.native.list_messages(
                (state, None, None), start, count_max, None, live.now_ns()
            )
            yield [record.state.position[2] for record in step.records]
            start = step.next_position

    def listed(self, state):
        return [offset for step in self.steps(state) for offset in step]

    async def check(self, *, is_scanned):
        """Until a pull scans a message, it waits instead of blocking the later ones with its key."""
        counts = (await collect_stats(self.live)).states
        for state in (None, *STATES) if is_scanned else (None, "delayed", "leased"):
            assert self.listed(state) == self.model.offsets(state), state
        assert counts.is_exact or not is_scanned
        for state in STATES if counts.is_exact else ():
            assert getattr(counts, state) == len(self.listed(state)), state
        assert sum(one.count for one in counts.consumers.values()) == counts.leased

    async def drain(self):
        while self.pull(1_000):
            pass
        assert self.model.offsets("waiting") == []
        await self.check(is_scanned=True)

    async def run(self):
        self.publish()
        frequent = [self.publish, self.pull, self.respond, self.respond, self.promote]
        for operation in self.random.choices([*frequent * 2, self.wait, self.restore], k=120):
            operation()
            if self.random.random() < 0.2:
                await self.check(is_scanned=False)
            elif self.random.random() < 0.1:
                await self.drain()
        self.wait(10_000)
        await self.drain()


@pytest.mark.long
@pytest.mark.parametrize("fair", [False, True])
@pytest.mark.parametrize("order", ["key", "none"])
@given(seed=st.integers(0, 2**32))
def test_states_follow_the_model(order, fair, seed):
    async def run():
        await Scenario(seed, order=order, fair=fair).run()

    asyncio.run(run())


async def test_a_step_is_bounded_and_skips_messages_in_other_states():
    scenario = Scenario(order="key")
    for _ in range(40):
        scenario.harness.publish("jobs", *[{"payload": "", "delay_s": 900}] * 1_000)
    scenario.harness.publish("jobs", {"payload": ""})
    *empty, last = scenario.steps("waiting")
    assert (len(empty) > 1, any(empty), last) == (True, False, [40_000])
    assert not (await collect_stats(scenario.live)).states.is_exact
    assert len(scenario.take(10)) == 1
    assert list(scenario.steps("leased")) == [[40_000]]
    assert list(scenario.steps("waiting")) == list(scenario.steps("blocked")) == [[]]
    counts = (await collect_stats(scenario.live)).states
    assert (counts.delayed, counts.is_exact) == (40_000, True)


@pytest.mark.parametrize("fair", [False, True])
async def test_counts_of_parked_retries_follow_nacks_and_time(fair):
    scenario = Scenario(order="none", fair=fair)
    harness = scenario.harness
    harness.publish("jobs", *[{"payload": "", "key": "a"}] * 600)
    start_ns, ack_ids = harness.now_ns, [one["ack_id"] for one in scenario.take(600)]

    async def check(count, due_s):
        states = (await collect_stats(scenario.live)).states
        assert (states.delayed, states.retrying) == (count, count)
        assert states.next_due_ns == (start_ns + due_s * SECOND_NS if count else None)

    for first, delay_s in enumerate((300, 200, 100)):
        await harness.all.acks.apply("work", "nack", ack_ids[first::3], delay_s)
        await check(200 * (first + 1), delay_s)
    for count, due_s in ((400, 200), (200, 300), (0, None)):
        scenario.wait(100)
        await check(count, due_s)


async def test_the_summary_names_the_oldest_leases_and_the_blocking_retry():
    scenario = Scenario(order="key")
    harness = scenario.harness
    harness.publish("jobs", *({"payload": "", "key": key} for key in "abcaabbb"))
    leased_ns, (failed, first, _) = harness.now_ns, scenario.take(3)
    scenario.wait()
    await harness.all.acks.apply("work", "nack", [failed["ack_id"]], 60, "boom")
    await harness.all.acks.apply("work", "extend", [first["ack_id"]], 60)
    states, until_ns = (await collect_stats(scenario.live)).states, harness.now_ns + 60 * SECOND_NS
    assert states.blocker == (failed["id"], "delayed", 1, until_ns, "boom", 2)
    (leases,) = states.consumers.values()
    assert (leases.count, leases.oldest) == (2, [(leased_ns, first["id"], 1, until_ns)])


@pytest.mark.parametrize("limit", [{"max_in_flight": 1}, {"max_in_flight_per_key": 1}])
async def test_a_late_extension_stays_within_the_lease_limits(limit):
    scenario = Scenario(order="none", fair=True, **limit)
    harness = scenario.harness
    harness.publish("jobs", *[{"payload": "", "key": "a"}] * 2)
    await harness.all.acks.apply("work", "nack", [scenario.take(1)[0]["ack_id"]], 10)
    (late,) = scenario.take(1)
    scenario.wait(LEASE_S)
    assert [one["offset"] for one in scenario.take(2)] == [0]
    for verb, seconds, result in (("extend", 30, "stale"), ("ack", None, "ok")):
        results, _ = harness.all.acks.apply_nowait(
            "work", AckRequest(verb, [late["ack_id"]], seconds, accepts_late=True)
        )
        assert results == [result]
