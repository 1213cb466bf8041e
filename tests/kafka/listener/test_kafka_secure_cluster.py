"""SASL over TLS on three nodes."""

import secrets
import time
from contextlib import closing

import confluent_kafka
import httpx
import pytest

from sprawl.security.auth_file import create_token
from sprawl.security.principal import Principal
from sprawl.testing import Cluster
from tests.support.kafka.brokers import bootstrap_servers
from tests.support.kafka.deployment import Member, eventually
from tests.support.polling import until
from tests.support.ports import free_port
from tests.support.security.tls import Authority, returns_ok


@pytest.mark.long
def test_authenticated_clients_continue_after_the_leader_fails(tmp_path):
    ca, auth, secret = Authority(tmp_path), tmp_path / "auth", tmp_path / "secret"
    secret.write_text(secrets.token_hex(32))
    admin = create_token(auth, Principal("admin", admin=True))
    writer = create_token(auth, Principal("writer", publish=("orders",)))
    reader = create_token(auth, Principal("reader", read=("orders",)))
    cert, key = ca.issue("server")
    settings = {"authFile": auth, "tlsCert": cert, "tlsKey": key, "clusterSecretFile": secret}

    def has_three_voters(node):
        url = node.url.replace("http:", "https:") + "/v1/cluster"
        headers = {"Authorization": f"Bearer {admin}"}
        found = httpx.get(url, headers=headers, verify=ca.context(), timeout=60).json()
        return sum(one["voter"] and one["state"] == "active" for one in found["members"]) == 3

    with closing(Cluster(tmp_path, 3, **settings)) as cluster:
        for node in cluster.nodes:
            node.settings |= {"kafkaPort": free_port(), "healthPort": free_port()}
            node.start(wait=False)
        until(
            lambda: all(returns_ok(one.settings["healthPort"], "/ready") for one in cluster.nodes)
        )
        until(lambda: all(map(has_three_voters, cluster.nodes)))
        tls = {
            "bootstrap.servers": bootstrap_servers(cluster),
            "security.protocol": "SASL_SSL",
            "ssl.ca.location": str(ca.file),
        }
        plain = tls | {"sasl.mechanism": "PLAIN", "sasl.username": "token"}
        oauth = {"sasl.mechanism": "OAUTHBEARER", "oauth_cb": lambda _: (reader, time.time() + 600)}

        errors = []
        rejected = confluent_kafka.Producer(
            plain | {"sasl.password": "wrong", "error_cb": errors.append}
        )
        until(lambda: rejected.poll(0.1) and "_AUTHENTICATION" in [one.name() for one in errors])
        rejected = None  # Stops its connection attempts.

        producer = confluent_kafka.Producer(
            plain | {"sasl.password": writer, "enable.idempotence": True}
        )
        producer.produce("orders", "before")
        assert producer.flush(60) == 0
        member = Member(tls | oauth | {"group.id": "g", "auto.offset.reset": "earliest"}, "orders")
        with closing(member.consumer):
            eventually(lambda: member.values, member)
            member.consumer.commit(asynchronous=False)
            metadata = producer.list_topics("orders", 60)
            port = metadata.brokers[metadata.topics["orders"].partitions[0].leader].port
            next(one for one in cluster.nodes if one.settings["kafkaPort"] == port).kill()
            producer.produce("orders", "after")
            assert producer.flush(60) == 0
            eventually(lambda: "after" in member.values, member)
        assert member.values == ["before", "after"]
        assert not any(token in one.log for one in cluster.nodes for token in (writer, reader))
