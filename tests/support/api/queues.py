"""Drive one subscription of a real node over HTTP."""

import httpx
import pytest

from tests.support.api.tiers import WAIT_S, ask, post, publish_lines, put, read
from tests.support.nodes.process import NodeProcess
from tests.support.polling import until

KEYS = list("abcdefgh")


class Queue:
    """A subscription, by default on a new topic with the same name."""

    def __init__(self, node, name, **config):
        self.node, self.name, self.path = node, name, f"/v1/subscriptions/{name}"
        if "topics" not in config:
            put(node, name)
        body = {"topics": [name], "from": "earliest", **config}
        httpx.put(node.url + self.path, json=body, timeout=WAIT_S).raise_for_status()

    def publish(self, payload, keys="a", **fields):
        publish_lines(
            self.node, self.name, [{"key": k, "payload": payload, **fields} for k in keys]
        )

    def pull(self, **body):
        return post(self.node, f"{self.path}:pull", body).raise_for_status().json()["messages"]

    def respond(self, verb, messages, **body):
        body["ack_ids"] = [message["ack_id"] for message in messages]
        assert post(self.node, f"{self.path}:{verb}", body).json() == {
            "results": ["ok"] * len(messages)
        }

    def stat(self, name):
        return ask(self.node, self.path)[name]

    def dead_letters(self):
        until(lambda: not self.stat("dead"), "dead letters are stored")
        return read(self.node, self.stat("config")["dead_letter"]).json().get("messages", [])

    def edit(self, **changes):
        body = self.stat("config") | changes
        url = f"{self.node.url}{self.path}?replace=true"
        httpx.put(url, json=body, timeout=WAIT_S).raise_for_status()

    def call(self, action, **body):
        return post(self.node, f"{self.path}:{action}", body).raise_for_status().json()

    def take(self, count):
        """Pull until ``count`` messages have arrived, and return them."""
        taken = []
        until(
            lambda: (
                taken.extend(self.pull(max=count - len(taken), wait_s=1)) or len(taken) == count
            ),
            f"{count} messages arrive",
        )
        return taken


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    folder = tmp_path_factory.mktemp("queues")
    with NodeProcess(
        folder / "data", folder / "log", {"SPRAWL_AUTO_CREATE_TOPICS": "false"}
    ) as node:
        node.start()
        yield node


def payloads(messages):
    return [message["payload"] for message in messages]


def check_missing_dead_letter_topic(node, name, **config):
    queue = Queue(node, name, **config)
    queue.publish("first")
    queue.publish("second")
    queue.respond("term", queue.pull(wait_s=20))
    assert payloads(queue.pull(wait_s=20)) == ["second"]
    assert payloads(queue.dead_letters()) == ["first"]


def check_delivered_in_rounds(queue, rounds):
    for payload in rounds:
        batch = []
        while len(batch) < len(KEYS) and (more := queue.pull(wait_s=20)):
            batch += more
        assert payloads(batch + queue.pull()) == [payload] * len(KEYS)
        queue.respond("ack", batch)


def failed_queue(node, name, keys="abc", **config):
    """Return a queue that has dead-lettered one message per key."""
    queue = Queue(node, name, **config)
    queue.publish("job", keys)
    fail(queue, queue.pull(max=1000))
    return queue


def fail(queue, messages, **body):
    queue.respond("term", messages, **body)
    # A seek stores pending dead letters at once. This one moves no partition.
    post(queue.node, f"{queue.path}:seek", {"offsets": []}).raise_for_status()


def keys_of(messages):
    return [message["key"] for message in messages]
