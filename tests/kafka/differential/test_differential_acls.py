"""Give Apache Kafka's StandardAuthorizer and one node the same random ACLs, and compare each API."""

import random
from collections import defaultdict
from contextlib import contextmanager
from dataclasses import asdict
from datetime import timedelta

import pytest
from aiokafka.record.default_records import DefaultRecordBatchBuilder

from sprawl.security.auth_file import add_password
from sprawl.security.principal import Principal
from tests.kafka.differential.request_model import API_KEYS
from tests.kafka.differential.sasl_requests import BROKER_SETTINGS, PASSWORD, USER
from tests.kafka.protocol.client import TIMEOUT, Client
from tests.kafka.protocol.examples import EXAMPLES
from tests.support.kafka import acls
from tests.support.kafka.apache import apache_kafka
from tests.support.kafka.nodes import kafka_node, kafka_port
from tests.support.kafka.scram import ScramClient
from tests.support.kafka.wire import Wire, error_codes, produce_request
from tests.support.polling import until

pytestmark = [pytest.mark.long, pytest.mark.needs("apache-kafka")]

_SEEDS = range(60)
_SETTINGS = BROKER_SETTINGS | {
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    # The controller's listener has no authentication.
    "super.users": f"User:{USER};User:ANONYMOUS",
    "transaction.state.log.replication.factor": 1,
    "transaction.state.log.min.isr": 1,
    "transaction.state.log.num.partitions": 1,
}
_COMMON = ("all", "describe", "describe_configs", "alter_configs")
_OPERATIONS = {
    "topic": (*_COMMON, "read", "write", "create", "delete", "alter"),
    "group": (*_COMMON, "read", "read", "delete"),
    "transactional_id": ("all", "describe", "write", "write", "read"),
    "cluster": (*_COMMON, "create", "delete", "alter", "cluster_action", "idempotent_write"),
}


class Resources(Client):
    """A topic, a group with one member and a transactional id, all with the same name."""

    def __init__(self, admin, name):
        self.admin, self.name = admin, name
        self.call("list_offsets", 6, {"topics": self.topics(timestamp=-1)})
        for key_type in (0, 1):
            self.call("find_coordinator", 3, {"key": name, "key_type": key_type})
        join = self.consumer_join() | {"member_id": "first"}
        until(lambda: self.call("consumer_group_heartbeat", 1, join).assignment.topic_partitions)
        opened = {"transactional_id": name, "transaction_timeout": TIMEOUT, "group_id": "other"}
        self.call(
            "add_offsets_to_txn", 3, opened | asdict(self.call("init_producer_id", 4, opened))
        )
        # Requests with these identities fail only after their authorization, and change nothing.
        self.member = {"group_id": name, "member_id": "unknown", "generation_id": 1}
        producer = {"transactional_id": name, "producer_id": 1 << 40, "producer_epoch": 0}
        self.transaction = producer | {f"v3_and_below_{key}": it for key, it in producer.items()}

    def call(self, api, version, fields):
        def attempt():
            response = self.admin.call(API_KEYS[api], version, fields)
            return not error_codes(response) and response

        return until(attempt, api)

    def group_with_offset(self):
        return self.name

    consumer_group = group_with_offset


def requests(it, rng):
    """Yield the label, version and fields of a request to each API, and of their variants."""
    with_operations = {
        f"include_{kind}authorized_operations": True for kind in ("", "topic_", "cluster_")
    }
    changes = {
        "join_group": {"session_timeout": timedelta(milliseconds=1)},
        "add_offsets_to_txn": {"group_id": it.name},
        "create_acls": {"creations": [acls.creation("bob", "allow read cluster misnamed")]},
        "delete_acls": {"filters": [acls.ANY_ACL | {"principal_filter": "User:unknown"}]},
    }
    records = DefaultRecordBatchBuilder(2, 0, 1, 1 << 40, 0, 0, 1 << 20)
    records.append(0, None, None, b"x", [])
    yield (
        "produce:transaction",
        9,
        produce_request(it.name, bytes(records.build())) | it.transaction,
    )
    yield "init_producer_id:idempotent", 4, {"transaction_timeout": TIMEOUT}
    yield "find_coordinator:transaction", 3, {"key": it.name, "key_type": 1}
    yield "metadata:all", 10, with_operations
    yield "metadata:create", 9, {"topics": [{"name": f"{it.name}-auto"}]}
    new_topic = it.new_topic()["topics"][0] | {"name": f"{it.name}-new"}
    yield "create_topics:new", 7, {"topics": [new_topic], "timeout": TIMEOUT, "validate_only": True}
    for kind, resource_type, name in (("broker", 4, ""), ("group", 32, it.name)):
        resources = [{"resource_type": resource_type, "resource_name": name}]
        for api in ("describe_configs", "incremental_alter_configs"):
            yield f"{api}:{kind}", 1, {"resources": resources, "validate_only": True}
    # These end the open transaction, without which kio cannot decode a start time, and the topic.
    for api in sorted(EXAMPLES, key=lambda api: api in ("init_producer_id", "delete_topics")):
        fields = EXAMPLES[api].build(it) | with_operations | changes.get(api, {})
        version = rng.choice(EXAMPLES[api].versions)
        if api == "delete_topics" and version >= 6:
            fields["topics"] = [{"topic_id": it.topic["topic_id"]}]
        yield api, version, fields


def verdict(label, response, name):
    """Return a response's authorization errors, and what it shows only to an authorized caller."""
    found = {
        code.name for code in error_codes(response) if code.name.endswith("authorization_failed")
    }
    if label in ("metadata:all", "list_groups", "list_transactions") and repr(name) in repr(
        response
    ):
        found.add("listed")
    for item in (response, *getattr(response, "topics", ()), *getattr(response, "groups", ())):
        if getattr(item, "name", name) == name and not getattr(item, "error_code", 0):
            for field in (f"{kind}authorized_operations" for kind in ("", "topic_", "cluster_")):
                if hasattr(item, field):
                    found.add(f"{field}={getattr(item, field):b}")
    return frozenset(found)


def random_acls(rng, name):
    for resource_type, operations in _OPERATIONS.items():
        target = "kafka-cluster" if resource_type == "cluster" else name
        names = [target, f"{target}*"]
        if resource_type != "cluster":
            names += ["*", "ab*", "ab.*", "ab", f"{name}-*", "**"]
        for _ in range(rng.randrange(8)):
            permission = rng.choice(("allow", "allow", "allow", "deny"))
            user = rng.choice(("alice", "alice", "alice", "*", "*", "bob"))
            yield user, f"{permission} {rng.choice(operations)} {resource_type} {rng.choice(names)}"


def random_filter(rng, name):
    return {
        "resource_type_filter": rng.choice((1, 1, 2, 3)),
        "pattern_type_filter": rng.choice((1, 2, 2, 3, 4)),
        "resource_name_filter": rng.choice((None, name, name, "*", "ab")),
        "principal_filter": rng.choice((None, None, None, "User:alice", "User:*", "alice")),
        "host_filter": rng.choice((None, None, "*", "*", "127.0.0.1")),
        "operation": rng.choice((1, 1, 1, 2, 8)),
        "permission_type": rng.choice((1, 1, 2, 3)),
    }


@contextmanager
def logged_in(port, user):
    with Wire(port) as wire:
        assert not ScramClient(user, PASSWORD).login(wire).error_code
        yield wire


def observe(port, seed):
    """Return a broker's verdicts by label and version, under the ACLs of one seed."""
    rng, name = random.Random(seed), f"ab.s{seed:03}"
    bindings = sorted(set(random_acls(rng, name)))
    with logged_in(port, USER) as admin:
        assert not acls.set_password(admin, "alice", PASSWORD)
        admin.call(acls.CREATE_ACLS, 3, {"creations": [acls.creation(*one) for one in bindings]})
        # Once the broker has the topic, it has also applied the earlier changes.
        resources = Resources(admin, name)
        assert len(acls.describe_acls(admin)) == len(bindings)
        with logged_in(port, "alice") as wire:
            found = {
                (label, version): verdict(
                    label, wire.call(API_KEYS[label.partition(":")[0]], version, fields), name
                )
                for label, version, fields in requests(resources, rng)
            }
        for version in (1, 2, 3):
            found["described", version] = tuple(
                acls.describe_acls(admin, version, **random_filter(rng, name))
            )
        found["deleted", 3] = tuple(acls.delete_acls(admin, **random_filter(rng, name)))
        found["remaining", 3] = tuple(acls.delete_acls(admin))
    return found


def test_random_acls_give_the_verdicts_of_apache_kafka(tmp_path):
    add_password(auth := tmp_path / "auth", Principal(USER, admin=True), PASSWORD)
    admin = [f"--add-scram=SCRAM-SHA-256=[name={USER},password={PASSWORD}]"]
    verdicts, differences = defaultdict(set), defaultdict(list)
    with (
        kafka_node(tmp_path / "sprawl", authFile=auth) as node,
        apache_kafka(tmp_path / "apache", _SETTINGS, format_options=admin) as broker,
    ):
        for seed in _SEEDS:
            actual = observe(kafka_port(node), seed)
            for (label, version), expected in observe(
                int(broker.address.rpartition(":")[2]), seed
            ).items():
                verdicts[label].add(expected)
                if (found := actual[label, version]) != expected:
                    differences[label].append(
                        f"seed {seed}, v{version}: Kafka {sorted(expected)}, Sprawl {sorted(found)}"
                    )
    assert not differences, "\n".join(
        f"{label} ({len(it)}): {it}" for label, it in differences.items()
    )
    # The seeds must both allow and deny each request.
    assert {label for label, seen in verdicts.items() if len(seen) == 1} == {"api_versions"}
