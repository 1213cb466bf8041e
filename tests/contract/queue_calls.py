"""Drive one subscription of a real node over HTTP."""

import httpx

from tests.contract.tier_calls import WAIT_S, ask, post, publish_lines, put, read, until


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
        until("dead letters are stored", lambda: not self.stat("dead"))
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
            f"{count} messages arrive",
            lambda: (
                taken.extend(self.pull(max=count - len(taken), wait_s=1)) or len(taken) == count
            ),
        )
        return taken
