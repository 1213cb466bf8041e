"""Fill a subscription with messages that wait for a retry."""

import random
import time

from tests.support.api.tiers import WAIT_S, ask, publish_lines

HOUR_S = 3600
STEP = 1000


def lease(queue, count):
    messages = []
    while len(messages) < count:
        more = queue.pull(max=count - len(messages), wait_s=WAIT_S / 2)
        assert more, f"received only {len(messages)} of {count} messages"
        messages += more
    return messages


def fail_jobs(queue, count, delay_s):
    """Publish jobs, ack a tenth and nack the rest. Return the earliest retry time by offset.

    Random TTLs shorten a delay of over an hour, which gives each job its own retry time.
    """
    due = {}
    for first in range(0, count, STEP):
        rng = random.Random(first)
        jobs = [
            {"payload": "job", "key": str(first + n), "ttl_s": rng.randrange(HOUR_S, 12 * HOUR_S)}
            for n in range(STEP)
        ]
        publish_lines(queue.node, queue.name, jobs)
        messages = lease(queue, STEP)
        rng.shuffle(messages)
        done, failed = messages[: STEP // 10], messages[STEP // 10 :]
        due |= dict.fromkeys((message["offset"] for message in failed), time.time() + delay_s)
        queue.respond("nack", failed, delay_s=delay_s)
        queue.respond("ack", done)
    return due


def check_only_new_jobs_arrive(queue, waiting):
    queue.publish("new")
    messages = lease(queue, 1)
    assert [message["payload"] for message in messages + queue.pull()] == ["new"]
    queue.respond("ack", messages)
    stats = ask(queue.node, queue.path)
    assert (stats["delayed"], stats["backlog"], stats["lost"]) == (waiting, waiting, 0)
