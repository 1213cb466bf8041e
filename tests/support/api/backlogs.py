"""Scenarios with fair delivery or large backlogs, which must pass on one node and on a cluster.

Each takes a ``Broker``. A payload is the job's key and its number within that key.
"""

import http.client
import json
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass

import httpx

from tests.support.api.calls import DEADLINE_S, ask, call, retry_unavailable
from tests.support.api.queues import Queue, keys_of, payloads
from tests.support.nodes.process import NodeProcess
from tests.support.polling import until

_BATCH = 2_000
_CONNECTIONS = 16


@dataclass(frozen=True)
class Broker:
    """An unused topic and subscription name, and the node that gets all requests.

    ``crash`` kills the leader of the topic, and returns when requests can be sent again.
    """

    node: NodeProcess
    topic: str
    subscription: str
    crash: Callable[[], None]

    def subscribe(self, **config):
        call(self.node, "PUT", f"topics/{self.topic}", partitions=1)
        return Queue(self.node, self.subscription, topics=[self.topic], **config)

    def publish(self, jobs):
        """Publish the jobs in order, and return their ids."""
        url = f"{self.node.url}/v1/topics/{self.topic}/messages"
        headers = {"Content-Type": "application/vnd.sprawl.messages+json"}
        ids = []
        for first in range(0, len(jobs), _BATCH):
            body = {"messages": jobs[first : first + _BATCH]}
            response = retry_unavailable(
                lambda body=body: httpx.post(url, json=body, headers=headers, timeout=DEADLINE_S)
            )
            ids += [receipt["id"] for receipt in response.raise_for_status().json()["results"]]
        return ids


def jobs_of(keys, count=1):
    """Return ``count`` jobs of each key, key after key. A key of None is omitted."""
    return [
        {"payload": f"{key}/{number}", **({} if key is None else {"key": key})}
        for key in keys
        for number in range(count)
    ]


def tenants(count):
    return [f"tenant-{number}" for number in range(count)]


def drain(queue):
    """Acknowledge jobs until the backlog is empty, and return them."""
    done = []

    def is_drained():
        while messages := queue.pull(max=1_000):
            queue.respond("ack", messages)
            done.extend(messages)
        return queue.stat("backlog") == 0

    until(is_drained, "the backlog is drained")
    return done


def assert_each_once(messages, jobs):
    assert sorted(payloads(messages)) == sorted(payloads(jobs))


def serve_a_ninth_key_at_once(broker, order):
    queue = broker.subscribe(fair=True, order=order)
    broker.publish(jobs_of(tenants(8), 1_000))
    running = queue.take(8)
    broker.publish(jobs_of(["ninth"]))
    # Eight workers finish their jobs in turn. The scan may need one round to reach the new key.
    for _ in range(2 * 8):
        queue.respond("ack", [running.pop(0)])
        running += queue.take(1)
        if running[-1]["key"] == "ninth":
            break
    assert payloads(running)[-1] == "ninth/0", payloads(running)


def give_a_free_worker_to_the_key_with_the_fewest_leases(broker):
    queue = broker.subscribe(fair=True, order="none")
    broker.publish(jobs_of(["slow"], 20))
    assert payloads(queue.take(4)) == payloads(jobs_of(["slow"], 4))
    broker.publish(jobs_of(["fast"], 10))
    for expected in payloads(jobs_of(["fast"], 10)):
        taken = queue.take(1)
        assert payloads(taken) == [expected]
        queue.respond("ack", taken)
    assert payloads(queue.take(1)) == ["slow/4"]


def limit_the_leases_of_each_key(broker):
    queue = broker.subscribe(fair=True, order="none", max_in_flight_per_key=2, retry=[3_600])
    ids = broker.publish(jobs_of(["a", "b", None], 10))

    def take_exactly(count):
        taken = {message["payload"]: message for message in queue.take(count)}
        assert queue.pull() == []
        return taken

    leased = take_exactly(14)
    assert Counter(one.get("key") for one in leased.values()) == {"a": 2, "b": 2, None: 10}
    (found,) = ask(broker.node, f"/v1/messages/{ids[2]}:explain")["subscriptions"]
    assert found["reason"] == "its key is at max_in_flight_per_key"
    queue.respond("ack", [leased["a/1"]])
    assert take_exactly(1).keys() == {"a/2"}
    # A job that waits for a retry holds no lease.
    queue.respond("nack", [leased["b/0"]])
    assert take_exactly(1).keys() == {"b/2"}
    queue.edit(max_in_flight_per_key=3)
    assert take_exactly(2).keys() == {"a/3", "b/3"}
    queue.edit(max_in_flight_per_key=0)
    assert len(take_exactly(12)) == 12


def lose_nothing_when_fair_is_turned_on_and_off(broker, order):
    queue = broker.subscribe(order=order)
    jobs = jobs_of(tenants(40), 50)
    broker.publish(jobs)
    done = []
    for is_fair in (True, False, True, False):
        taken = queue.take(30)
        queue.respond("ack", taken[::2])
        queue.edit(fair=is_fair)
        queue.respond("ack", taken[1::2])
        done += taken
    done += drain(queue)
    assert_each_once(done, jobs)
    if order == "key":
        assert payloads(sorted(done, key=lambda one: tenants(40).index(one["key"]))) == payloads(
            jobs
        )


def deliver_no_acknowledged_job_after_a_crash(broker):
    queue = broker.subscribe(fair=True, order="none", retry=[0])
    jobs = jobs_of([*tenants(5), None], 200)
    broker.publish(jobs)
    # Every key has acknowledged jobs after unsettled ones, and undelivered jobs after both.
    taken = [message for _ in range(6) for message in queue.take(30)]
    taken.sort(key=lambda message: message["offset"])
    failed, leased, done = taken[::3], taken[1::3], taken[2::3]
    assert set(keys_of(one for one in done if "key" in one)) == set(tenants(5))
    queue.respond("nack", failed)
    queue.respond("ack", done)
    broker.crash()
    # A failover keeps these leases, and the crash of a single node ends them.
    results = queue.call("ack", ack_ids=[message["ack_id"] for message in leased])["results"]
    done += [message for message, result in zip(leased, results, strict=True) if result == "ok"]
    assert_each_once(done + drain(queue), jobs)


def deliver_a_new_key_behind_blocked_keys(broker):
    queue = broker.subscribe(lease_s=3_600)
    broker.publish([job for _ in range(10_000) for job in jobs_of(tenants(10))])
    assert sorted(keys_of(queue.take(10))) == tenants(10)
    broker.publish(jobs_of(["new"]))
    assert (keys_of(queue.take(1)), queue.pull()) == (["new"], [])


def deliver_other_jobs_while_many_wait_for_a_retry(broker):
    queue = broker.subscribe(retry=[3_600])
    broker.publish(jobs_of([None], 50_000) + jobs_of(tenants(50_000)))
    for _ in range(100):
        queue.respond("nack", queue.take(1_000))

    def check_other_jobs_are_delivered(key):
        # A waiting job holds its key.
        others = jobs_of([key]) + jobs_of([None], 100)
        broker.publish(jobs_of(["tenant-0", "tenant-49999"]) + others)
        taken = queue.take(len(others))
        assert_each_once(taken, others)
        assert {message["attempt"] for message in taken} == {1}
        queue.respond("ack", taken)
        assert queue.pull() == []
        until(lambda: queue.stat("states")["retrying"] == 100_000, "every retry is still waiting")

    check_other_jobs_are_delivered("before")
    broker.crash()
    check_other_jobs_are_delivered("after")


def keep_many_cancellations_across_a_crash(broker):
    queue = broker.subscribe()
    kept = jobs_of(["first", "last"])
    _, *ids, _ = broker.publish([kept[0], *jobs_of([None], 30_000), kept[1]])

    def cancel_all(message_ids):
        node = broker.node
        with closing(http.client.HTTPConnection(node.address, node.port, DEADLINE_S)) as connection:

            def cancel(message_id):
                connection.request("POST", f"/v1/messages/{message_id}:cancel")
                found = json.load(connection.getresponse())
                assert found.get("cancelled") or found.get("retryable"), found
                return found.get("cancelled")

            for message_id in message_ids:
                until(lambda message_id=message_id: cancel(message_id))

    with ThreadPoolExecutor(_CONNECTIONS) as pool:
        list(pool.map(cancel_all, (ids[at::_CONNECTIONS] for at in range(_CONNECTIONS))))
    broker.crash()
    for message_id in (ids[0], ids[-1]):
        (found,) = ask(broker.node, f"/v1/messages/{message_id}:explain")["subscriptions"]
        assert found["state"] == "cancelled"
    assert_each_once(drain(queue), kept)


WITH_EITHER_ORDER = (serve_a_ninth_key_at_once, lose_nothing_when_fair_is_turned_on_and_off)
SMALL = (
    give_a_free_worker_to_the_key_with_the_fewest_leases,
    limit_the_leases_of_each_key,
    deliver_no_acknowledged_job_after_a_crash,
)
LARGE = (
    deliver_a_new_key_behind_blocked_keys,
    deliver_other_jobs_while_many_wait_for_a_retry,
    keep_many_cancellations_across_a_crash,
)
