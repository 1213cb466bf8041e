"""Prepare the resources that the requests with a preview change, on a node with authentication."""

import json

import httpx
from confluent_kafka import Producer

from sprawl.edge.endpoints import ENDPOINTS
from tests.support.api.imports import SOURCE
from tests.support.kafka.nodes import address
from tests.support.polling import TIMEOUT_S, until


class World(httpx.Client):
    """An admin's client. ``name`` is that of the topic, subscription and so on of one test."""

    def __init__(self, node, admin, name):
        headers = {"Authorization": f"Bearer {admin.token}"}
        super().__init__(base_url=f"{node.url}/v1", headers=headers, timeout=60, verify=False)
        self.node, self.admin, self.name = node, admin, name

    def ok(self, method, path, **body):
        response = self.request(method, path.replace("NAME", self.name), json=body or None)
        assert response.is_success, response.text
        return response.json() if response.content else None

    def route(self, name):
        """Return an endpoint, and its path for this test's resources."""
        (endpoint,) = (one for one in ENDPOINTS if one.name == name)
        target = f"{self.name}-new" if name == "put_subscription" else self.name
        if name == "remove_member":
            target = self.ok("GET", "node")["node_id"]
        prefix, _, rest = endpoint.path.removeprefix("/v1").partition("{")
        return endpoint, prefix + (rest and target + rest.partition("}")[2].format(topic=self.name))

    def publish(self, count=3):
        for _ in range(count):
            self.post(f"topics/{self.name}/messages", content="job").raise_for_status()

    def reject_backlog(self):
        """Turn the subscription's unread messages into dead letters."""
        depth = self.ok("GET", "subscriptions/NAME")["dead_letter_depth"]
        ids = [one["ack_id"] for one in self.ok("POST", "subscriptions/NAME:pull")["messages"]]
        self.ok("POST", "subscriptions/NAME:term", ack_ids=ids)
        until(lambda: self.ok("GET", "subscriptions/NAME")["dead_letter_depth"] == depth + len(ids))

    def add_queue(self):
        """Create a topic with five messages, which a subscription and a group have not read."""
        self.ok("PUT", "topics/NAME")
        self.ok("PUT", "subscriptions/NAME", topics=[self.name])
        self.publish(5)
        self.ok("POST", "consumer-groups/NAME/offsets:reset", to="earliest", topic=self.name)

    def add_schedule(self):
        """Create a user, and a schedule and a subscription of that user. Return its token."""
        rights = {"publish": [self.name], "read": [self.name]}
        token = self.user_token = self.admin.create(self.node, self.name, **rights)
        for path, body in (
            (f"schedules/{self.name}", {"topic": self.name, "cron": "0 0 29 2 *"}),
            (f"subscriptions/{self.name}", {"topics": [self.name]}),
        ):
            self.put(path, json=body, headers=bearer(token)).raise_for_status()
        return token

    def add_job_batch(self, count=5):
        self.ok("PUT", "subscriptions/NAME", topics=[self.name])
        jobs = [{"topic": self.name, "payload": "job"}] * count
        self.ok("PUT", "job-batches/NAME", subscription=self.name, jobs=jobs)

    def add_dead_letters(self):
        self.add_queue()
        self.reject_backlog()

    def add_message(self):
        self.add_queue()
        headers = {"Idempotency-Key": self.name}
        self.post(f"topics/{self.name}/messages", content="job", headers=headers).raise_for_status()

    def add_mirror(self):
        self.ok("PUT", "topics/NAME", mirror=SOURCE)

    def add_transaction(self):
        self.ok("PUT", "topics/NAME")
        login = {
            "sasl.mechanism": "PLAIN",
            "sasl.username": "ops",
            "sasl.password": self.admin.token,
        }
        config = {"bootstrap.servers": address(self.node), "security.protocol": "sasl_plaintext"}
        self.producer = Producer(config | login | {"transactional.id": self.name, "log_level": 0})
        self.producer.init_transactions(TIMEOUT_S)
        self.producer.begin_transaction()
        self.producer.produce(self.name, "open")
        assert self.producer.flush(TIMEOUT_S) == 0

    def state(self):
        """Return the stable fields of everything that has this test's name."""
        fields = {
            "topics/NAME": ("config", "messages"),
            "subscriptions/NAME": ("config", "backlog", "dead_letter_depth"),
            "subscriptions/NAME-new": ("config",),
            "consumer-groups/NAME": ("lag",),
            "schedules/NAME": ("topic", "owner"),
            "job-batches/NAME": ("state",),
            "users/NAME": ("publish", "token_id"),
            "transactions/NAME": ("state",),
        }
        found = {path: self.get(path.replace("NAME", self.name)).json() for path in fields}
        return {path: [found[path].get(one) for one in names] for path, names in fields.items()}

    def audited(self):
        lines = (self.admin.file.parent / "audit").read_text().splitlines()
        # The creation of a topic by an earlier publish is recorded up to a second later.
        records = (one for one in map(json.loads, lines) if one["action"] != "auto_create_topic")
        # The node updates the dead-letter topics of earlier tests in the background.
        return [one for one in records if one["user"] != "$node"]


def bearer(token):
    return {"Authorization": f"Bearer {token}"}
