"""Warm up a Sprawl cluster until its balancer stops moving leaders, which the load cannot follow."""

import time

from bench.peers.measure import Invalid, check, run_load
from bench.sustained.meter import Load
from bench.sustained.topic import Topic
from sprawl.limits import BALANCE_CHECK_S, BALANCE_STEP_S, BALANCE_SUSTAINED_S

STEP_S = 4.0
STEPS_MAX = 45
# The longest time under load before the balancer's first move, and between two moves.
FIRST_MOVE_S = BALANCE_SUSTAINED_S + 2 * BALANCE_CHECK_S
NEXT_MOVE_S = BALANCE_STEP_S + BALANCE_CHECK_S


def warm_up(topic: Topic, replicas: int, load: Load) -> tuple[Topic, int]:
    """Publish until the leaders are stable. Return them and the number of messages sent."""
    sent, stable_s = 0, time.monotonic() + FIRST_MOVE_S
    for _ in range(STEPS_MAX):
        options = ("--random", sent, "--warmup", 0, "--duration", STEP_S)
        report = run_load(load.command(topic.addresses, *options))
        sent += report["sent"]
        before, topic = topic, Topic.find(topic.ports[0], replicas)
        if topic != before:
            stable_s = max(stable_s, time.monotonic() + NEXT_MOVE_S)
            continue
        check(report)
        if time.monotonic() >= stable_s:
            return topic, sent
    raise Invalid(f"leaders were still moving after {STEPS_MAX * STEP_S:g} s of load")
