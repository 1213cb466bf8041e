"""Kill the leader of a standard and of a FIFO queue under load.

``SPRAWL_SQS_JOBS`` sets the number of jobs that boto3 sends.
"""

import itertools
import os
import threading
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest
from botocore.exceptions import BotoCoreError, ClientError

from sprawl._native import slot_of
from tests.sqs.support import SOURCES, Queue, bodies, connect, endpoint, start_cluster
from tests.support import needs
from tests.support.api.calls import ask
from tests.support.nodes.cluster import until_all_vote
from tests.support.nodes.sharded import slot_rows
from tests.support.polling import until
from tests.support.programs.child_process import Program, wait_for
from tests.support.programs.nginx import nginx_proxy

pytestmark = [pytest.mark.long, pytest.mark.timeout(1_200)]

JOBS = int(os.environ.get("SPRAWL_SQS_JOBS", "100000"))
PRODUCERS, CONSUMERS = 4, 4
# Each batch of a producer has the next job of each of its ten groups.
ROUNDS = JOBS // (2 * PRODUCERS * 10)
_TRANSIENT = {"ServiceUnavailable", "InternalFailure"}


class Workload:
    """The producers and consumers of one queue. Each request goes to the next node."""

    def __init__(self, queue, clients):
        self.queue, self._clients = queue, itertools.cycle(clients)
        self.is_fifo = queue.name.endswith(".fifo")
        self.stop = threading.Event()
        self.confirmed_count = 0
        # The numbers of each group's jobs, in the order of their first receipt.
        self.received = defaultdict(dict)
        self.ids = defaultdict(set)

    def _call(self, action, **fields):
        while not self.stop.is_set():
            try:
                return getattr(next(self._clients), action)(QueueUrl=self.queue.url, **fields)
            except ClientError as error:
                if error.response["Error"]["Code"] not in _TRANSIENT:
                    raise
            except BotoCoreError:
                pass
            self.stop.wait(0.02)
        return {}

    def produce(self, producer):
        for number in range(ROUNDS):
            entries = []
            for group in (f"{producer}-{at}" for at in range(10)):
                body = f"{group} {number}"
                entries.append({"Id": group, "MessageBody": body, "MessageGroupId": group})
            while entries:
                failed = self._call("send_message_batch", Entries=entries).get("Failed", [])
                assert not any(one["SenderFault"] for one in failed), failed
                entries = [one for one in entries if one["Id"] in {it["Id"] for it in failed}]
            self.confirmed_count += 10

    def consume(self):
        while not self.stop.is_set():
            response = self._call("receive_message", MaxNumberOfMessages=10, WaitTimeSeconds=1)
            entries = []
            for at, message in enumerate(response.get("Messages", [])):
                group, number = message["Body"].split()
                self.received[group][int(number)] = None
                self.ids[message["Body"]].add(message["MessageId"])
                entries.append({"Id": str(at), "ReceiptHandle": message["ReceiptHandle"]})
            if entries:
                self._call("delete_message_batch", Entries=entries)


@pytest.fixture
def cluster(nodes):
    started = start_cluster(nodes, 3)
    until_all_vote(started)
    return started


def led_name(leader, suffix):
    """Return the name of a queue that ``leader`` will lead."""
    rows, names = slot_rows(leader), (f"jobs{number}{suffix}" for number in itertools.count())
    return next(name for name in names if rows[slot_of(name, 0)]["leader"] == leader.name)


def test_no_confirmed_send_is_lost_and_groups_keep_their_order(cluster):
    leader, *survivors = cluster
    with ExitStack() as stack:
        clients = [stack.enter_context(closing(connect(node, attempts=1))) for node in cluster]
        admin = stack.enter_context(closing(connect(survivors[0], attempts=10)))
        fifo = {"fifo": True, "ContentBasedDeduplication": "true"}
        loads = [
            Workload(Queue(admin, led_name(leader, suffix), VisibilityTimeout=5, **more), clients)
            for suffix, more in (("", {}), (".fifo", fifo))
        ]
        pool = stack.enter_context(ThreadPoolExecutor(2 * (PRODUCERS + CONSUMERS)))
        tasks = []
        for load in loads:
            stack.callback(load.stop.set)
            tasks += [pool.submit(load.produce, producer) for producer in range(PRODUCERS)]
            tasks += [pool.submit(load.consume) for _ in range(CONSUMERS)]

        def have_received(count):
            for task in tasks:
                assert not task.done() or task.result() is None
            return all(len(load.ids) >= count for load in loads)

        count = ROUNDS * PRODUCERS * 10
        until(lambda: have_received(count // 10), timeout_s=300)
        leader.kill()
        assert all(load.confirmed_count < count for load in loads), "the kill came too late"
        until(lambda: have_received(count), lambda: [len(one.ids) for one in loads], timeout_s=800)
        for load in loads:
            load.queue.until_counts(0, 0, 0)

    ordered = loads[1]
    assert all(list(numbers) == list(range(ROUNDS)) for numbers in ordered.received.values())
    # A resend within the deduplication window stores nothing.
    assert all(len(ids) == 1 for ids in ordered.ids.values())


class Traffic:
    """The output of a framework's program, which sends to three groups of each queue.

    It prints ``sent QUEUE GROUP NUMBER`` for a confirmed send, and repeats a failed one. Its handler
    prints ``ran`` and the same fields. Each producer prints ``stopped`` once standard input has ended.
    """

    def __init__(self, program, queues):
        self._program = program
        self.groups = [(queue.name, group) for queue in queues for group in "abc"]

    def numbers(self, verb, queue, group):
        prefix = f"{verb} {queue} {group} ".encode()
        lines = self._program.lines()
        return [int(line.removeprefix(prefix)) for line in lines if line.startswith(prefix)]

    def wait_for_more(self, count):
        """Wait until each group has run a job that is ``count`` after the last one sent."""
        goals = {one: len(self.numbers("sent", *one)) + count for one in self.groups}
        wait_for(lambda: all(goal in self.numbers("ran", *one) for one, goal in goals.items()))

    def stop_producers(self):
        self._program.process.stdin.close()
        wait_for(lambda: self._program.lines().count(b"stopped") == len(self.groups))


_FRAMEWORKS = {
    "sqs-javascript": lambda: ["node", f"{needs.sqs_javascript()}/traffic.mjs"],
    "sqs-spring": lambda: [
        *("java", "-XX:TieredStopAtLevel=1", "-cp", f"{needs.sqs_spring()}/*"),
        SOURCES / "SpringTraffic.java",
    ],
    "sqs-watermill": lambda: [needs.sqs_watermill()],
}


@pytest.mark.needs("nginx")
@pytest.mark.parametrize(
    "framework", [pytest.param(one, marks=pytest.mark.needs(one)) for one in _FRAMEWORKS]
)
def test_a_framework_loses_no_job_and_keeps_the_order_of_groups(cluster, framework):
    leader, survivor, _ = cluster
    with (
        closing(connect(survivor, attempts=10)) as admin,
        nginx_proxy([endpoint(node) for node in cluster]) as url,
    ):
        standard = Queue(admin, led_name(leader, ""), VisibilityTimeout=5)
        fifo = Queue(admin, led_name(leader, ".fifo"), fifo=True, VisibilityTimeout=5)
        with Program(*_FRAMEWORKS[framework](), url, standard.name, fifo.name) as program:
            traffic = Traffic(program, [standard, fifo])
            traffic.wait_for_more(30)
            leader.kill()
            traffic.wait_for_more(30)
            traffic.stop_producers()
            for queue in (standard, fifo):
                queue.until_counts(0, 0, 0)
            for name, group in traffic.groups:
                sent, ran = (traffic.numbers(verb, name, group) for verb in ("sent", "ran"))
                first_runs = list(dict.fromkeys(ran)) if name == fifo.name else sorted(set(ran))
                # The last send may have been stored without a confirmation.
                assert first_runs in (sent, [*sent, len(sent)])


def test_a_fifo_batch_keeps_its_group_through_a_killed_leader(nodes):
    cluster = start_cluster(nodes, 4)
    until(lambda: sum(one["voter"] for one in ask(cluster[0], "/v1/cluster")["members"]) >= 3)
    leader_id = slot_rows(cluster[0])[slot_of("jobs.fifo", 0)]["leader"]
    leader, survivor, *_ = sorted(cluster, key=lambda node: node.name != leader_id)
    with closing(connect(survivor, attempts=20)) as sqs:
        attributes = {"ContentBasedDeduplication": "true", "VisibilityTimeout": 600}
        queue = Queue(sqs, "jobs.fifo", fifo=True, **attributes)
        queue.send_all(list("abcdefg"), MessageGroupId="g")
        first, second, third, fourth = queue.receive(MaxNumberOfMessages=4, WaitTimeSeconds=20)
        queue.set_visibility(first, 0)
        queue.delete(third)
        leader.kill()
        queue.send("other", MessageGroupId="other")
        assert (bodies(queue.take()), queue.receive()) == (["other"], [])
        queue.until_counts(4, 3, 0)
        queue.delete(fourth)
        assert queue.receive() == []
        queue.set_visibility(second, 0)
        assert bodies(queue.receive(WaitTimeSeconds=20)) == list("abefg")
