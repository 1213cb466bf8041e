"""Every way of removing unsettled messages, against every way of reloading progress.

Each removal has a topic, with a subscription for each kind of order. The topic starts with the
messages to remove: leased, ready, held and delayed ones. Their successors must be delivered once,
and nothing that was acknowledged or cancelled.
"""

import signal

import pytest

from tests.cluster.backup_workload import bucket_options
from tests.models.delivery import DeliveryModel, Job
from tests.support.api.backlogs import Broker, jobs_of, tenants
from tests.support.api.backups import create_backup, move_to, restore_and_start, sprawlctl
from tests.support.api.calls import ask, call
from tests.support.api.queues import Queue
from tests.support.cloud.queries import settings_of
from tests.support.nodes.sharded import partition_row, start_sharded, until_settled
from tests.support.polling import until

pytestmark = pytest.mark.long

REMOVALS = ("ttl", "compaction", "count", "size", "purge")
CONFIGS = {"key": {}, "none": {"order": "none"}, "fair": {"fair": True}}
# The model's clock stays at 0, so no lease or delay ends.
LATER = 1
SIZE_LIMIT = 20_000


class Consumer:
    """A subscription, and the model that checks its deliveries."""

    def __init__(self, node, topic, order):
        config = {"topics": [topic], "lease_s": 3_600, "retry": [0], **CONFIGS[order]}
        self.queue = Queue(node, f"{topic}-{order}", **config)
        self.is_ordered = order != "none"
        self.model = DeliveryModel(0)
        self.leased = {}

    def start(self, jobs):
        """Acknowledge the tenants' jobs, keep the first job, and return the others."""
        for offset, job in enumerate(jobs):
            key = job["key"] if self.is_ordered else None
            self.model.jobs[offset] = Job(None, LATER) if "delay_s" in job else Job(key, 0)
        self.take_waiting()
        self.respond("ack", [at for at in self.leased if jobs[at]["key"].startswith("tenant")])
        self.respond("nack", [at for at in self.leased if at > 0])

    def take_waiting(self):
        def has_all():
            for message in self.call("pull", max=1_000)["messages"]:
                assert message["offset"] in self.model.offsets("waiting"), self.queue.name
                self.model.deliver(message["offset"], LATER)
                self.leased[message["offset"]] = message["ack_id"]
            return not self.model.offsets("waiting")

        until(has_all, f"{self.queue.name} delivers its waiting jobs")

    def call(self, verb, **body):
        path = f"subscriptions/{self.queue.name}:{verb}"
        return call(self.queue.node, "POST", path, **body).json()

    def respond(self, verb, offsets):
        results = self.call(verb, ack_ids=[self.leased[at] for at in offsets])["results"]
        assert set(results) == {"ok"}, self.queue.name
        for at in offsets:
            self.model.respond(verb, at, self.model.jobs[at].attempts, 0, is_late=False)
            del self.leased[at]

    def finish(self, *, keeps_leases):
        if 0 in self.model.jobs and not keeps_leases:
            (result,) = self.call("ack", ack_ids=[self.leased[0]])["results"]
            self.model.remove(range(1), ends_leases=True, is_loss=result != "ok")
        while self.model.jobs:
            self.take_waiting()
            self.respond("ack", self.model.offsets("leased"))
        until(lambda: self.take_waiting() or not ask(self.queue.node, self.queue.path)["backlog"])
        assert self.queue.stat("lost") == self.model.lost, self.queue.name


class Topic:
    """A topic whose first messages are removed while they are unsettled."""

    def __init__(self, node, name, removal):
        self.name, self.removal = name, removal
        call(
            node,
            "PUT",
            f"topics/{name}",
            **({"cleanup_policy": "compact"} if removal == "compaction" else {}),
        )
        self.consumers = [Consumer(node, name, order) for order in CONFIGS]
        self.moves_start = removal in {"count", "size", "purge"}
        removed = jobs_of(["leased", "ready"], 2)
        kept = jobs_of([*tenants(20), "leased", "ready"])
        delayed = [job | {"delay_s": 590} for job in jobs_of(["removed", "cancelled", "promoted"])]
        if removal == "purge":
            # A limit keeps a message that is not due.
            removed += delayed[:1]
        if removal == "size":
            removed = [job | {"payload": "x" * SIZE_LIMIT} for job in removed]
        if removal == "ttl":
            removed = [job | {"ttl_s": 10} for job in removed]
        if removal != "compaction":
            kept += delayed[1:]
        broker = Broker(node, name, name, node.kill)
        self.ids = broker.publish(removed) + broker.publish(kept)
        self.removed_count = len(removed)
        for consumer in self.consumers:
            consumer.start(removed + kept)

    def remove(self, node):
        if self.removal == "count":
            retention = {"count": len(self.ids) - self.removed_count}
            call(node, "PUT", f"topics/{self.name}", retention=retention)
        elif self.removal == "size":
            call(node, "PUT", f"topics/{self.name}", retention={"bytes": SIZE_LIMIT})
        elif self.removal == "purge":
            call(node, "POST", f"topics/{self.name}:purge", below=[self.removed_count])
        if self.removal != "compaction":
            until(lambda: self.is_removed(node), f"{self.name} loses its first messages")
        for consumer in self.consumers:
            consumer.model.remove(
                range(self.removed_count),
                ends_leases=self.moves_start,
                is_loss=self.removal != "purge",
            )

    def is_removed(self, node):
        page = ask(node, f"/v1/topics/{self.name}/messages?from=earliest&limit=1")
        return [message["offset"] for message in page["messages"]] == [self.removed_count]

    def finish(self, node, *, keeps_leases):
        if self.removal != "compaction":
            assert call(node, "POST", f"messages/{self.ids[-2]}:cancel").json()["cancelled"]
            call(node, "POST", f"messages/{self.ids[-1]}:promote")
            for consumer in self.consumers:
                del consumer.model.jobs[len(self.ids) - 2]
                assert consumer.model.promote(len(self.ids) - 1)
        for consumer in self.consumers:
            consumer.queue.node = node
            consumer.finish(keeps_leases=keeps_leases)


class Deployment:
    """Nodes with a bucket. Each reload returns a node that serves the subscriptions afterwards."""

    def __init__(self, nodes, folder, count):
        self.nodes, self.folder = nodes, folder
        self.settings = settings_of(folder / "objects")
        if count == 1:
            self.cluster = [nodes.start("n0", **self.settings)]
        else:
            self.cluster = start_sharded(nodes, count, **self.settings)
        self.node = self.cluster[0]
        # One leader for all topics, so that one failure reloads them all.
        self.topics = [Topic(self.node, self._name_on_last_node(one), one) for one in REMOVALS]

    def _name_on_last_node(self, prefix):
        names = (f"{prefix}{number}" for number in range(1_000))
        last = self.cluster[-1]
        return next(
            name
            for name in names
            if last is self.node or partition_row(last, name)["leader"] == last.name
        )

    def remove(self):
        for topic in self.topics:
            topic.remove(self.node)
        move_to("cloud", self.node, self.topics[0].name)
        sprawlctl("tier", "compact", "-n", self.node.url)
        until(lambda: all(topic.is_removed(self.node) for topic in self.topics))

    def edit(self):
        for topic in self.topics:
            for consumer in topic.consumers:
                consumer.queue.edit(max_attempts=20)
        return self.node

    def stop(self):
        assert self.cluster[-1].stop() == 0
        return self._recover()

    def kill(self):
        self.cluster[-1].kill()
        return self._recover()

    def _recover(self):
        if len(self.cluster) == 1:
            self.node.start()
        else:
            gone = {None, "", self.cluster[-1].name}
            until(
                lambda: all(
                    row["leader"] not in gone for row in ask(self.node, "/v1/slots")["slots"]
                )
            )
        return self.node

    def add_nodes(self):
        for name in ("added0", "added1"):
            self.cluster.append(self.nodes.make(name, self.node, **self.settings))
            self.cluster[-1].spawn()
        until_settled(self.cluster)
        return self.cluster[-1]

    def restore_backup(self):
        create_backup(self.node, self.folder / "backup")
        self.nodes.close()
        objects = self.folder / "restored-objects"
        restored = self.nodes.make("restored", **settings_of(objects))
        return restore_and_start(restored, self.folder / "backup", *bucket_options(objects))

    def restore_bucket(self):
        for node in self.cluster:
            node.signal(signal.SIGTERM)
        assert {node.wait(60) for node in self.cluster} == {0}
        restored = self.nodes.make("restored", **self.settings)
        target = ("--path", restored.directory, "--bindPort", restored.bind_port)
        sprawlctl(
            "tier", "restore", "--take-over", *bucket_options(self.folder / "objects"), *target
        )
        restored.start()
        return restored


@pytest.mark.parametrize("count", [1, 4])
@pytest.mark.parametrize(
    "reload", ["edit", "stop", "kill", "add_nodes", "restore_backup", "restore_bucket"]
)
def test_a_reload_delivers_exactly_the_remaining_messages(nodes, tmp_path, reload, count):
    deployment = Deployment(nodes, tmp_path, count)
    deployment.remove()
    node = getattr(deployment, reload)()
    keeps_leases = not reload.startswith("restore")
    for topic in deployment.topics:
        topic.finish(node, keeps_leases=keeps_leases)
    assert [one.name for one in nodes.all if "are missing" in one.log.read_text()] == []
