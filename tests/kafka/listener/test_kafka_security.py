"""SASL, TLS, access rules, quotas and revocation on the Kafka port."""

import time
from contextlib import closing
from types import SimpleNamespace

import aiokafka
import confluent_kafka
import pytest

from sprawl.kafka.errors import ErrorCode
from sprawl.security.auth_file import create_token, revoke_token
from sprawl.security.principal import Principal, Quotas
from tests.support.kafka.nodes import address, connect, kafka_node, kcat
from tests.support.kafka.wire import (
    FETCH,
    LIST_OFFSETS,
    METADATA,
    PRODUCE,
    batch,
    fetch_request,
    produce_request,
    values,
)
from tests.support.polling import until
from tests.support.security.issuer import Issuer
from tests.support.security.tls import Authority

ORDERS = ("orders.*",)
PRINCIPALS = (
    Principal("admin", admin=True),
    Principal("producer", publish=ORDERS),
    Principal("consumer", read=ORDERS),
    Principal("revoked", read=ORDERS),
    Principal("slow", publish=ORDERS, quotas=Quotas(publish_bytes_per_s=10_000)),
    Principal("single", publish=ORDERS, quotas=Quotas(connections=1)),
)
DENIED = ErrorCode.topic_authorization_failed


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    folder, issuer = tmp_path_factory.mktemp("sasl"), Issuer()
    auth, audit, jwks = folder / "auth", folder / "audit", folder / "jwks"
    auth.write_text("jwt sub=ada publish=orders.*\n")
    jwks.write_bytes(issuer.jwks())
    tokens = {one.name: create_token(auth, one) for one in PRINCIPALS}
    jwt = {"jwtIssuer": issuer.url, "jwtAudience": "sprawl", "jwtJwks": jwks}
    with kafka_node(folder, authFile=auth, auditFile=audit, **jwt) as node:

        def login(role):
            wire = connect(node)
            assert not wire.login(tokens[role]).error_code
            return wire

        with login("admin") as wire:
            wire.metadata("orders.eu", "orders.idle", "secret")
        yield SimpleNamespace(
            node=node, login=login, tokens=tokens, auth=auth, audit=audit, issuer=issuer
        )
        assert not any(token in node.log + audit.read_text() for token in tokens.values())


@pytest.mark.medium
def test_an_oversized_credential_is_audited(secured):
    with connect(secured.node) as wire:
        assert wire.login("x" * 100_000).error_code
    until(lambda: "the request size is" in secured.audit.read_text())


def test_requests_require_a_valid_credential(secured):
    for request in (
        (METADATA, 9, {}),
        (FETCH, 11, fetch_request("secret")),
        (PRODUCE, 8, produce_request("secret", batch(b"x"))),
    ):
        with connect(secured.node) as wire:
            wire.send(*request)
            assert wire.is_closed()
    for attempt, expected in (
        (lambda wire: wire.login("wrong"), "sasl_authentication_failed"),
        (lambda wire: wire.call(17, 1, {"mechanism": "GSSAPI"}), "unsupported_sasl_mechanism"),
        (lambda wire: wire.call(36, 2, {}), "illegal_sasl_state"),
    ):
        with connect(secured.node) as wire:
            assert attempt(wire).error_code.name == expected
            assert wire.is_closed()


@pytest.mark.long
def test_version_requests_do_not_postpone_the_authentication_timeout(secured):
    def is_disconnected():
        try:
            for _ in range(50):
                wire.call(18, 0, {})
        except OSError, EOFError:
            return True
        return False

    with connect(secured.node) as wire:
        until(is_disconnected)


def test_topic_rights_apply_and_hide_other_topics(secured):
    with secured.login("producer") as producer, secured.login("consumer") as consumer:
        assert (
            consumer.metadata("orders.new").topics[0].error_code
            == ErrorCode.unknown_topic_or_partition
        )
        assert not producer.metadata("orders.new").topics[0].error_code
        assert not producer.produce("orders.new", batch(b"yes")).error_code
        assert consumer.produce("orders.new", batch(b"no")).error_code == DENIED
        assert values(consumer.fetch("orders.new")) == [b"yes"]
        assert producer.fetch("orders.new").error_code == DENIED
        uuid = producer.metadata("orders.new", version=13).topics[0].topic_id
        assert consumer.produce(uuid, batch(b"no"), version=13).error_code == DENIED
        assert producer.fetch(uuid, version=13).error_code == DENIED
        for hidden in ("secret", "absent"):
            assert consumer.epoch_end(hidden, 0).error_code == DENIED
            assert producer.produce(hidden, batch(b"x")).error_code == DENIED
            assert consumer.fetch(hidden).error_code == DENIED
            assert consumer.offset(hidden, -1).error_code == DENIED
            assert producer.metadata(hidden).topics[0].error_code == DENIED
        assert {one.name.partition(".")[0] for one in consumer.metadata().topics} == {"orders"}
    until(lambda: "not allowed to publish to 'orders.new'" in secured.audit.read_text())


def test_list_offsets_checks_each_topic(secured):
    wanted = [{"timestamp": -1}, {"partition_index": 9, "timestamp": 0}]
    topics = [{"name": name, "partitions": wanted} for name in ("secret", "orders.idle", "secret")]
    with secured.login("consumer") as wire:
        response = wire.call(LIST_OFFSETS, 10, {"topics": topics})
    results = [[(one.error_code, one.offset) for one in it.partitions] for it in response.topics]
    allowed = [(ErrorCode.none, 0), (ErrorCode.unknown_topic_or_partition, -1)]
    assert results == [[(DENIED, -1)] * 2, allowed, [(DENIED, -1)] * 2]
    until(lambda: '"ListOffsets"' in secured.audit.read_text())


def test_revocation_ends_a_waiting_fetch(secured):
    with secured.login("revoked") as wire:
        wire.send(FETCH, 11, fetch_request("orders.idle", wait_s=200))
        revoke_token(secured.auth, "revoked")
        assert wire.is_closed()


def test_quotas_delay_batches_and_limit_connections(secured):
    with secured.login("slow") as wire:
        started_s = time.monotonic()
        assert not any(wire.produce("orders.eu", batch(bytes(15_000))).error_code for _ in range(2))
        assert time.monotonic() - started_s >= 0.5
    with secured.login("single"), connect(secured.node) as wire, pytest.raises(ConnectionError):
        wire.login(secured.tokens["single"])


def test_a_connection_renews_an_expiring_jwt(secured):
    with connect(secured.node) as wire:
        for lifetime_s in (600, 6_000):
            response = wire.login(secured.issuer.sign(exp=time.time() + lifetime_s))
            assert lifetime_s - 100 < response.session_lifetime.total_seconds() <= lifetime_s
            assert not wire.produce("orders.eu", batch(b"x")).error_code


def test_confluent_authenticates_with_oauthbearer(secured):
    producer = confluent_kafka.Producer(
        {
            "bootstrap.servers": address(secured.node),
            "security.protocol": "SASL_PLAINTEXT",
            "sasl.mechanism": "OAUTHBEARER",
            "oauth_cb": lambda _: (secured.issuer.sign(), time.time() + 600),
        }
    )
    producer.produce("orders.jwt", b"x")
    assert producer.flush(60) == 0
    with secured.login("consumer") as wire:
        assert values(wire.fetch("orders.jwt")) == [b"x"]


@pytest.mark.needs("kcat")
async def test_tls_with_a_token_or_a_client_certificate(tmp_path):
    ca, auth = Authority(tmp_path), tmp_path / "auth"
    auth.write_text("certificate worker read=orders.*\n")
    token = create_token(auth, Principal("producer", publish=ORDERS))
    cert, key = ca.issue("server")
    with closing(
        kafka_node(tmp_path, authFile=auth, tlsCert=cert, tlsKey=key, tlsClientCA=ca.file)
    ) as node:
        node.start(wait=False)
        until(lambda: "Kafka server listening" in node.log or not node.is_running)
        async with aiokafka.AIOKafkaProducer(
            bootstrap_servers=address(node),
            security_protocol="SASL_SSL",
            ssl_context=ca.context(),
            sasl_plain_username="token",
            sasl_plain_password=token,
        ) as producer:
            await producer.send_and_wait("orders.eu", b"x" * 900_000)
        cert, key = ca.issue("worker")
        files = {"ca": ca.file, "certificate": cert, "key": key}
        options = [f"-Xssl.{kind}.location={path}" for kind, path in files.items()]
        assert kcat(node, "-Xsecurity.protocol=SSL", *options, "-Ce", "-torders.eu", "-f%S") == [
            "900000"
        ]
