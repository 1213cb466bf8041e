"""Unmodified Kafka clients log in with SCRAM, and with SaslHandshake 0."""

import sys

import aiokafka
import confluent_kafka
import pytest

from sprawl.security.auth_file import add_password, create_token
from sprawl.security.principal import Principal
from tests.support import needs
from tests.support.kafka.apache import run_tool
from tests.support.kafka.deployment import deploy, unique
from tests.support.kafka.nodes import kcat
from tests.support.kafka.scram import MECHANISMS, java_properties
from tests.support.programs.child_process import Program

pytestmark = pytest.mark.medium

# SCRAM escapes these characters in a name, and SASLprep would change the password.
USER, PASSWORD = "CN=shop,O=acme", "pä ss,=²"
RIGHTS = dict.fromkeys(("publish", "read", "manage"), ("shop-*",))


@pytest.fixture(scope="module", params=[1, pytest.param(4, marks=pytest.mark.long)])
def secured(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("scram")
    add_password(auth := folder / "auth", Principal(USER, **RIGHTS), PASSWORD)
    token = create_token(auth, Principal("shop", monitor=True, **RIGHTS), with_scram=True)
    (secret := folder / "secret").touch(0o600)
    secret.write_text("s" * 32)
    with deploy(folder, request.param, authFile=auth, clusterSecretFile=secret) as sprawl:
        sprawl.token = token
        sprawl.http.headers["Authorization"] = f"Bearer {token}"
        yield sprawl


@pytest.fixture
def topic(secured):
    secured.call("PUT", f"/v1/topics/{(name := unique('shop-'))}", json={}).raise_for_status()
    return name


def librdkafka_config(mechanism):
    return {
        "security.protocol": "SASL_PLAINTEXT",
        "sasl.mechanism": mechanism,
        "sasl.username": USER,
        "sasl.password": PASSWORD,
    }


@pytest.mark.parametrize("mechanism", MECHANISMS)
async def test_confluent_and_aiokafka(secured, topic, mechanism):
    producer = confluent_kafka.Producer(secured.config | librdkafka_config(mechanism))
    producer.produce(topic, b"paid")
    assert producer.flush(60) == 0
    async with aiokafka.AIOKafkaConsumer(
        topic,
        bootstrap_servers=secured.address(),
        auto_offset_reset="earliest",
        security_protocol="SASL_PLAINTEXT",
        sasl_mechanism=mechanism,
        sasl_plain_username=USER,
        sasl_plain_password=PASSWORD,
    ) as consumer:
        assert (await consumer.getone()).value == b"paid"


@pytest.mark.needs("kcat")
@pytest.mark.parametrize("mechanism", MECHANISMS)
def test_kcat(secured, topic, mechanism):
    secured.publish(topic, ["paid"])
    options = [f"-X{name}={value}" for name, value in librdkafka_config(mechanism).items()]
    assert kcat(secured.nodes[0], *options, "-Cc1", "-t", topic) == ["paid"]


@pytest.mark.long
@pytest.mark.needs("kafka-python")
@pytest.mark.parametrize("mechanism", ["PLAIN", *MECHANISMS])
def test_kafka_python_with_raw_tokens(secured, topic, mechanism):
    command = (sys.executable, "-m", "tests.kafka.clients.kafka_python_sasl", needs.kafka_python())
    with Program(*command, secured.address(), topic, mechanism, "shop", secured.token) as program:
        assert [line.strip() for line in program.finish()] == [b"paid"]


@pytest.mark.long
@pytest.mark.needs("apache-kafka")
def test_kafka_configs_lists_the_users(secured, tmp_path):
    config = tmp_path / "client.properties"
    config.write_text(java_properties("shop", secured.token, "SCRAM-SHA-256"))
    options = ("--bootstrap-server", secured.address(), "--command-config", config)
    listed = run_tool("configs", *options, "--describe", "--entity-type", "users").stdout
    assert USER in listed and "SCRAM-SHA-512=iterations=4096" in listed
