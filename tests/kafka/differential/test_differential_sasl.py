"""Hold the same SASL conversations with Apache Kafka and with one node."""

from contextlib import suppress

import pytest

from sprawl.security.auth_file import add_password
from sprawl.security.principal import Principal
from tests.kafka.differential.sasl_requests import BROKER_SETTINGS, CONVERSATIONS, PASSWORD, USER
from tests.support.kafka.apache import apache_kafka
from tests.support.kafka.nodes import kafka_node, kafka_port
from tests.support.kafka.scram import MECHANISMS
from tests.support.kafka.wire import Wire

pytestmark = [pytest.mark.long, pytest.mark.needs("apache-kafka")]


def converse(port, conversation):
    """Return a conversation's values, followed by "open" if the connection is usable."""
    values = []
    with Wire(port) as wire, suppress(ConnectionError):
        values.extend(conversation(wire))
        wire.metadata()
        values.append("open")
    return values


def test_sasl_conversations_match_apache_kafka(tmp_path):
    add_password(auth := tmp_path / "auth", Principal(USER, admin=True), PASSWORD)
    users = [f"--add-scram={one}=[name={USER},password={PASSWORD}]" for one in MECHANISMS]
    with (
        apache_kafka(tmp_path / "apache", BROKER_SETTINGS, format_options=users) as broker,
        kafka_node(tmp_path / "sprawl", authFile=auth) as node,
    ):
        kafka, sprawl = (
            {name: converse(port, one) for name, one in CONVERSATIONS.items()}
            for port in (int(broker.address.rpartition(":")[2]), kafka_port(node))
        )
    assert kafka["raw-login"][-1] == "open"
    # A documented difference, which lets older versions of librdkafka log in.
    assert kafka["repeated-client-nonce"] == kafka["wrong-password"]
    assert sprawl == kafka | {"repeated-client-nonce": kafka["login-v2"]}
