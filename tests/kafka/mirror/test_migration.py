"""Move from Apache Kafka with SCRAM, client certificates and ACLs to four secured nodes."""

import random
import secrets
import time
from contextlib import closing
from types import SimpleNamespace

import httpx
import pytest
from confluent_kafka.admin import AclBinding, AclBindingFilter

from sprawl.security.auth_file import create_token
from sprawl.security.principal import Principal
from sprawl.testing import Cluster
from tests.kafka.mirror.clusters import (
    TRANSACTION_SETTINGS,
    Mirror,
    Side,
    wait_for_copy,
    wait_for_log,
)
from tests.support.kafka.apache import apache_kafka
from tests.support.kafka.brokers import bootstrap_servers
from tests.support.kafka.deployment import result
from tests.support.kafka.scram import java_properties
from tests.support.ports import free_port
from tests.support.programs.child_process import wait_for
from tests.support.security.key_stores import create_java_stores
from tests.support.security.tls import Authority, returns_ok

pytestmark = [
    pytest.mark.long,
    pytest.mark.needs("apache-kafka", "java", "kcat"),
    pytest.mark.timeout(900),
]

PASSWORD = "source-secret"


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    folder = tmp_path_factory.mktemp("kafka")
    ca = Authority(folder)
    cert, key = ca.issue("kafka")
    stores = create_java_stores(ca, cert, key, "JKS")
    login = java_properties("admin", PASSWORD).replace("SASL_PLAINTEXT", "SASL_SSL")
    settings = {
        "listener.security.protocol.map": "PLAINTEXT:SASL_SSL,CONTROLLER:PLAINTEXT",
        "inter.broker.listener.name": "PLAINTEXT",
        "sasl.enabled.mechanisms": "SCRAM-SHA-512",
        "sasl.mechanism.inter.broker.protocol": "SCRAM-SHA-512",
        "listener.name.plaintext.scram-sha-512.sasl.jaas.config": login.split("config=")[1],
        # kcat's librdkafka is too old for SCRAM with Kafka 4.
        "listener.name.plaintext.sasl.enabled.mechanisms": "SCRAM-SHA-512,PLAIN",
        "listener.name.plaintext.plain.sasl.jaas.config": (
            "org.apache.kafka.common.security.plain.PlainLoginModule required "
            f'user_admin="{PASSWORD}";'
        ),
        "listener.name.plaintext.ssl.client.auth": "required",
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users": "User:admin;User:ANONYMOUS",
        "log.cleaner.backoff.ms": 500,
        "log.cleaner.dedupe.buffer.size": 8 << 20,
    }
    users = [
        f"--add-scram=SCRAM-SHA-512=[name={name},password={PASSWORD}]"
        for name in ("admin", "copier")
    ]
    with apache_kafka(
        folder, settings | stores | TRANSACTION_SETTINGS, format_options=users
    ) as broker:
        identity = {"ssl.certificate.location": str(cert), "ssl.key.location": str(key)}
        side = Side(broker.address, plain_login(ca, "admin", PASSWORD) | identity)
        # The rights that docs/reference/mirror.md lists.
        for resource, name, operation in (
            ("topic", "*", "read"),
            ("topic", "*", "describe_configs"),
            ("group", "*", "describe"),
            ("broker", "kafka-cluster", "describe"),
        ):
            add_acl(side, resource, name, "literal", "User:copier", "*", operation, "allow")
        side.properties = folder / "client.properties"
        side.properties.write_text(
            f"bootstrap.servers={broker.address}\n{login.replace('admin', 'copier')}"
            + "".join(f"{name}={value}\n" for name, value in stores.items())
        )
        yield side


@pytest.fixture(scope="module")
def secured(tmp_path_factory, source):
    folder = tmp_path_factory.mktemp("sprawl")
    ca, auth, secret = Authority(folder), folder / "auth", folder / "secret"
    secret.touch(0o600)
    secret.write_text(secrets.token_hex(32))
    admin = create_token(auth, Principal("root", admin=True))
    rights = dict.fromkeys(("manage", "publish", "read"), (">",))
    limited = create_token(auth, Principal("mirror", **rights, subscriptions=("*",)))
    cert, key = ca.issue("server")
    settings = {"authFile": auth, "tlsCert": cert, "tlsKey": key, "clusterSecretFile": secret}
    http = httpx.Client(
        headers={"Authorization": f"Bearer {admin}"}, verify=ca.context(), timeout=60
    )
    with closing(Cluster(folder, 4, **settings)) as cluster, http:
        urls = [url.replace("http:", "https:") for url in cluster.urls]

        def is_balanced():
            if not all(returns_ok(one.settings["healthPort"], "/ready") for one in cluster.nodes):
                return False
            members = http.get(f"{urls[0]}/v1/cluster").json()["members"]
            settled = [one for one in members if one["leads"] and not one["incoming"]]
            return len(settled) == 4 and sum(one["voter"] for one in members) >= 3

        def start():
            for node in cluster.nodes:
                node.start(wait=False)
            wait_for(is_balanced, "four leaders", timeout_s=300, interval_s=1)

        for node in cluster.nodes:
            node.settings |= {"kafkaPort": free_port(), "healthPort": free_port()}
        start()
        yield SimpleNamespace(
            nodes=cluster.nodes,
            start=start,
            target=Side(bootstrap_servers(cluster), plain_login(ca, "token", admin)),
            mirror=Mirror(source.properties, urls, "--ca-file", ca.file, "--token", limited),
            as_admin=Mirror(source.properties, urls, "--ca-file", ca.file, "--token", admin),
        )
        assert not [node.log for node in cluster.nodes if "Traceback" in node.log]


def plain_login(ca, user, password):
    return {
        "security.protocol": "SASL_SSL",
        "ssl.ca.location": str(ca.file),
        "sasl.mechanism": "PLAIN",
        "sasl.username": user,
        "sasl.password": password,
    }


def add_acl(side, *fields):
    result(side.admin.create_acls([binding := AclBinding(*fields)]))
    return binding


def create_history(source):
    """Create topics with every kind of offset gap and record."""
    now_ms = int(time.time() * 1000)
    source.create("app.empty", 2)
    for topic, start in (("app.trimmed", 437), ("app.drained", 1000)):
        source.produce(source.create(topic), range(1000))
        source.trim(topic, start)
    source.create("app.stamped", 1, {"message.timestamp.type": "LogAppendTime"})
    source.produce("app.stamped", range(100))

    source.create("app.records", 1, {"max.message.bytes": 10 << 20, "retention.ms": -1})
    records = [
        {"key": None, "value": None},
        {"key": b"", "value": b"", "timestamp": 1},
        {"key": bytes(range(256)) * 40, "value": "é", "timestamp": now_ms + 600_000},
        {"value": "x", "headers": [("a", b"1"), ("a", None), ("é", b""), ("b", b"y" * 70_000)]},
    ]
    for codec in ("none", "gzip", "snappy", "lz4", "zstd"):
        source.produce("app.records", records, source.producer({"compression.type": codec}))
    source.produce("app.records", [random.Random(1).randbytes(n) for n in (2 << 20, 9 << 20, 1)])

    source.create("app.transactions", 3)
    aborted = source.begin("app.transactions", range(420))
    source.begin("app.transactions", range(1000, 1300)).commit_transaction()
    source.produce("app.transactions", range(30), aborted)
    aborted.abort_transaction()

    source.create("app.table", 1, {"cleanup.policy": "compact", "segment.ms": 3_600_000})
    keys = random.Random(2).choices(range(300), k=2000)
    old = {"timestamp": now_ms - 7_200_000}
    source.produce(
        "app.table", [{"key": str(n), "value": "v" * (n % 9) or None} | old for n in keys]
    )
    source.produce("app.table", [0])  # Its timestamp closes the segment.
    wait_for(
        lambda: len(source.dump("app.table")) == len(set(keys)) + 1, "compaction", interval_s=2
    )


def test_both_sides_are_equal_after_the_copier_and_a_leader_are_killed(source, secured):
    target, mirror, selection = secured.target, secured.mirror, r"--topics=app\..*"
    create_history(source)
    source.produce(source.create("app.orders", 6), range(20_000))
    consumed = source.consume("billing", "app.orders", 7777)
    topics = [row["name"] for row in mirror.call("plan", selection) if row["kind"] == "topic"]
    assert len(topics) == 8 and not target.topics().keys() & topics

    def wait_for_progress(copier):
        seen = len(copier.lines())
        wait_for(lambda: any(b"copied 0" not in one for one in copier.lines()[seen:]), "progress")

    with source.traffic("app.orders", 20_000) as sent:
        for _ in range(2):
            with mirror.running(selection) as copier:
                wait_for_progress(copier)
        with mirror.running(selection) as copier:
            wait_for_progress(copier)
            metadata = target.admin.list_topics(timeout=60)
            port = metadata.brokers[metadata.topics["app.orders"].partitions[0].leader].port
            next(one for one in secured.nodes if one.settings["kafkaPort"] == port).kill()
            later = source.watermarks("app.orders")[1] + 50
            wait_for(lambda: target.watermarks("app.orders")[1] > later, "a failover", interval_s=1)
    secured.start()
    with mirror.running(selection) as copier:
        wait_for_copy(source, target, *topics)
        for topic in topics:
            is_equal = target.dump(topic) == source.dump(topic)
            assert is_equal, topic
        assert len(target.dump("app.transactions")) == 300
        assert target.config_of("app.orders", "retention.ms") == "604800000"
        assert {row["result"] for row in mirror.call("verify", selection)} == {"equal"}
        assert {row["state"] for row in mirror.call("status", selection)} == {"current"}

        transaction = source.begin("app.orders", [-1])
        assert "open transaction" in mirror.promote("app.orders", status=1)
        transaction.abort_transaction()
        mirror.promote("app.orders")
        source.produce("app.empty", range(10))
        wait_for_copy(source, target, "app.empty")
        assert PASSWORD not in copier.log
    total = 20_000 + len(sent) + 100
    target.produce("app.orders", range(total - 100, total))
    consumed += target.consume("billing", "app.orders", total - len(consumed))
    assert sorted(consumed) == list(range(total))


def test_what_cannot_be_copied_is_named_and_the_rest_continues(source, secured):
    target, mirror, selection = secured.target, secured.mirror, "--topics=odd.*"
    source.create("odd..name")
    topic = source.create("odd-records", 4, {"max.message.bytes": 20 << 20})
    unusual = [
        {"value": bytes(11 << 20)},
        {"value": bytes(17 << 20)},
        {"headers": {"\x1f": "x"}},
        {},
    ]
    for partition, record in enumerate(unusual):
        source.produce(topic, [one | {"partition": partition} for one in ({}, record, {})])
    large, misnamed, *_ = mirror.call("plan", selection, status=1)
    assert "10 MiB" in large["note"] and "dots" in misnamed["note"]
    with mirror.running(selection) as copier:
        for partition in range(3):
            wait_for_log(copier, f"error: {topic} partition {partition}")
        source.produce(topic, [{"partition": 3}])
        wait_for(lambda: target.watermarks(topic, 3) == (0, 4))
        rows = mirror.call("status", selection, status=1)
    assert ["offset 1" in (row["error"] or "") for row in rows] == [True, True, True, False], rows
    assert all(row["lag"] >= 2 for row in rows[:3])
    rows = mirror.call("verify", selection, status=1)
    assert [row["partition"] for row in rows if row["result"] == "equal"] == [3]
    assert "nothing was promoted" in mirror.promote(topic, status=1)
    skipped = [f"--skip-record={topic}:{partition}:1" for partition in range(3)]
    assert [row["end_offset"] for row in mirror.promote(topic, *skipped)] == [3, 3, 3, 4]
    assert [row["records"] for row in mirror.call("verify", "--topics", topic, *skipped)] == [
        2,
        2,
        2,
        4,
    ]


def test_acls_are_copied_unless_that_would_grant_more(source, secured):
    of_shop = AclBindingFilter("any", None, "any", "User:shop", None, "any", "any")
    copied = {
        add_acl(source, "topic", "shop.", "prefixed", "User:shop", "*", "write", "allow"),
        add_acl(source, "topic", "shop.audit", "literal", "User:shop", "*", "write", "deny"),
        add_acl(source, "transactional_id", "shop", "literal", "User:shop", "*", "all", "allow"),
    }
    add_acl(source, "topic", "hr.", "prefixed", "User:shop", "*", "read", "allow")
    add_acl(source, "topic", "hr.pay", "literal", "User:shop", "127.0.0.2", "read", "deny")
    options = ("--acls", "--topics", source.create("shop.orders"))
    rows = secured.as_admin.call("plan", *options, status=1)
    assert [row["name"] for row in rows if row["action"] == "reject"] == [
        "User:shop ALLOW READ topic hr.*",
        "User:shop DENY READ topic hr.pay from 127.0.0.2",
    ]
    with secured.as_admin.running(*options):
        wait_for(lambda: set(secured.target.admin.describe_acls(of_shop).result()) == copied)
        result(source.admin.delete_acls([of_shop]))
        wait_for(lambda: not secured.target.admin.describe_acls(of_shop).result())


def test_a_wrong_password_is_reported_without_its_value(tmp_path, secured):
    (path := tmp_path / "wrong").write_text(java_properties("copier", "mistyped").split("\n", 1)[1])
    error = secured.mirror.call("plan", "--source", path, status=4)
    assert "cannot log in to the source" in error and "mistyped" not in error
