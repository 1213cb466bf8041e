"""Several listeners with different addresses and security protocols, on one node and on four."""

import secrets
from contextlib import closing
from types import SimpleNamespace

import confluent_kafka
import pytest
from confluent_kafka.admin import AdminClient, NewTopic

from sprawl.security.auth_file import create_token
from sprawl.security.principal import Principal
from sprawl.testing import Cluster
from tests.support.kafka.deployment import Member, eventually
from tests.support.kafka.nodes import KafkaNodes, connect, kafka_node
from tests.support.kafka.wire import METADATA, Wire
from tests.support.polling import until
from tests.support.ports import free_port
from tests.support.security.tls import Authority, returns_ok

pytestmark = pytest.mark.long

PROTOCOLS = {"TOKEN": "SASL_PLAINTEXT", "MUTUAL": "SSL", "OPEN": "PLAINTEXT"}
NAMED = ("INHERITED", *PROTOCOLS)
LISTENERS = ("default", *NAMED)


@pytest.fixture(scope="module", params=[1, 4])
def secured(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("listeners")
    ca, auth, secret = Authority(folder), folder / "auth", folder / "secret"
    secret.write_text(secrets.token_hex(32))
    auth.write_text("certificate worker admin\n")
    token = create_token(auth, Principal("admin", admin=True))
    create_token(auth, Principal("ANONYMOUS", admin=True))
    (cert, key), (client_cert, client_key) = ca.issue("server"), ca.issue("worker")
    settings = {
        "authFile": auth,
        "tlsCert": cert,
        "tlsKey": key,
        "tlsClientCA": ca.file,
        "clusterSecretFile": secret,
        "kafkaListenerProtocols": ",".join(map(":".join, PROTOCOLS.items())),
        "kafkaAdvertisedListeners": "TOKEN://localhost",
        "kafkaAnonymousListeners": "OPEN",
    }
    ports = {name: [free_port() for _ in range(request.param)] for name in LISTENERS}

    def config(listener):
        protocol = PROTOCOLS.get(listener, "SASL_SSL")
        found = {
            "bootstrap.servers": f"127.0.0.1:{ports[listener][-1]}",
            "broker.address.family": "v4",
            "security.protocol": protocol,
            "ssl.ca.location": str(ca.file),
        }
        if "SASL" in protocol:
            found |= {"sasl.mechanism": "PLAIN", "sasl.username": "token", "sasl.password": token}
        elif protocol == "SSL":
            found["ssl.certificate.location"] = str(client_cert)
            found["ssl.key.location"] = str(client_key)
        return found

    with closing(Cluster(folder, request.param, **settings)) as cluster:
        for at, node in enumerate(cluster.nodes):
            node.settings |= {
                "healthPort": free_port(),
                "kafkaPort": ports["default"][at],
                "kafkaListeners": ",".join(f"{name}://:{ports[name][at]}" for name in NAMED),
            }
            node.start(wait=False)
        until(
            lambda: all(returns_ok(one.settings["healthPort"], "/ready") for one in cluster.nodes)
        )
        yield SimpleNamespace(nodes=cluster.nodes, ports=ports, config=config, token=token)
        assert not any("Traceback" in node.log for node in cluster.nodes)


@pytest.mark.parametrize("listener", LISTENERS)
def test_clients_get_the_addresses_of_their_listener(secured, listener, name):
    config, host = secured.config(listener), "localhost" if listener == "TOKEN" else "127.0.0.1"
    admin, expected = AdminClient(config), {(host, port) for port in secured.ports[listener]}
    brokers = admin.list_topics
    until(lambda: {(it.host, it.port) for it in brokers(timeout=60).brokers.values()} == expected)
    admin.create_topics([NewTopic(name, 8)])[name].result(60)
    producer = confluent_kafka.Producer(config | {"transactional.id": name})
    producer.list_topics(name, 60)
    producer.init_transactions(60)
    producer.begin_transaction()
    for partition in range(8):
        producer.produce(name, str(partition), partition=partition)
    producer.commit_transaction(60)
    member = Member(config | {"group.id": name, "auto.offset.reset": "earliest"}, name)
    with closing(member.consumer):
        eventually(lambda: len(member.values) == 8, member)
        member.consumer.commit(asynchronous=False)
        # The listeners share one group coordinator.
        other = AdminClient(secured.config("default"))
        group = other.describe_consumer_groups([name])[name].result(60)
        assert len(group.members) == 1
        assert group.coordinator.port in secured.ports["default"]
    admin.delete_topics([name])[name].result(60)


def test_an_anonymous_listener_does_not_open_the_others(secured):
    with Wire(secured.ports["TOKEN"][0]) as wire:
        wire.send(METADATA, 9, {"topics": None})
        assert wire.is_closed()
    log = secured.nodes[0].log
    assert "no client authentication or TLS on Kafka listener OPEN" in log
    assert "no TLS on Kafka listener TOKEN" in log


@pytest.mark.parametrize(
    ("listener", "protocol"),
    [
        ("MUTUAL", "SASL_SSL"),
        ("MUTUAL", "SSL"),
        ("INHERITED", "SASL_PLAINTEXT"),
        ("OPEN", "SASL_PLAINTEXT"),
    ],
)
def test_a_client_without_a_certificate_or_with_another_protocol_is_rejected(
    secured, listener, protocol
):
    config = secured.config("default") | {
        "bootstrap.servers": f"127.0.0.1:{secured.ports[listener][0]}",
        "security.protocol": protocol,
    }
    with pytest.raises(confluent_kafka.KafkaException):
        AdminClient(config).list_topics(timeout=1)


def test_a_node_is_listed_once_it_has_the_listener(tmp_path):
    ports = free_port(), free_port()
    with closing(KafkaNodes(tmp_path)) as nodes:
        first = nodes.start("a", SPRAWL_KAFKA_LISTENERS=f"OUTSIDE://:{ports[0]}")
        second = nodes.start("b", first)
        with connect(first) as inside, Wire(ports[0]) as outside:
            until(lambda: len(inside.metadata().brokers) == 2)
            assert [one.port for one in outside.metadata().brokers] == [ports[0]]
            second.stop()
            second.settings["SPRAWL_KAFKA_LISTENERS"] = f"outside://:{ports[1]}"
            second.settings["SPRAWL_KAFKA_PORT"] = "0"
            second.start()
            until(lambda: {one.port for one in outside.metadata().brokers} == set(ports))
            until(lambda: len(inside.metadata().brokers) == 1)


@pytest.mark.parametrize(
    ("listeners", "advertised", "error"),
    [
        ("A://:{0},B://:{0}", "", "it is this node's Kafka port"),
        ("A://:{0},B://:{1}", "A://a:1,B://a:1", "two Kafka listeners advertise a:1"),
        ("SASL_SSL://:{0}", "", "requires -tlsCert"),
    ],
)
def test_a_node_with_invalid_listeners_does_not_start(tmp_path, listeners, advertised, error):
    listeners = listeners.format(free_port(), free_port())
    node = kafka_node(tmp_path, kafkaListeners=listeners, kafkaAdvertisedListeners=advertised)
    with closing(node), pytest.raises(RuntimeError, match=error):
        node.start()
