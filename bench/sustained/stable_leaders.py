"""Warm up a Sprawl cluster until its balancer stops moving leaders, which the load cannot follow."""

import time

from bench.peers.measure import Invalid, check, run_load
from bench.sustained.meter import Load
from bench.sustained.topic import LATEST, Topic
from sprawl.limits import BALANCE_CHECK_S, BALANCE_SUSTAINED_S

STEP_S = 4.0
STEPS_MAX = 45
# The balancer acts on an uneven load within this time.
STABLE_S = BALANCE_SUSTAINED_S + 2 * BALANCE_CHECK_S


def warm_up(topic: Topic, replicas: int, load: Load) -> tuple[Topic, int]:
    """Publish until the leaders are stable. Return the topic and the number of messages sent."""
    sent, acknowledged, unchanged_since_s = 0, 0, time.monotonic()
    for _ in range(STEPS_MAX):
        options = ("--random", sent, "--warmup", 0, "--duration", STEP_S)
        report = run_load(load.command(topic.addresses, *options))
        sent, acknowledged = sent + report["sent"], acknowledged + report["total"]
        before, topic = topic, Topic.find(topic.ports[0], replicas)
        if topic != before:
            unchanged_since_s = time.monotonic()
            continue
        check(report)
        if time.monotonic() - unchanged_since_s >= STABLE_S:
            # A request that a move interrupted may be stored without an acknowledgement.
            if (stored := sum(topic.offsets(LATEST))) < acknowledged:
                raise Invalid(
                    f"{acknowledged} messages were acknowledged, but {stored} were stored"
                )
            return topic, sent
    raise Invalid(f"leaders were still moving after {STEPS_MAX * STEP_S:g} s of load")
