"""Every version of every API that ApiVersions advertises is served."""

import struct

import pytest
from kio.schema.index import api_key_map

from sprawl.kafka.errors import ErrorCode
from tests.kafka.differential.request_model import API_KEYS
from tests.kafka.protocol.client import Client
from tests.kafka.protocol.examples import EXAMPLES
from tests.support.kafka.nodes import connect
from tests.support.kafka.wire import PRODUCE, error_codes

REMOVED_PRODUCE_VERSIONS = range(3)
SASL_AUTHENTICATE_VERSIONS = range(3)


def test_every_advertised_version_has_a_test(client):
    tested = {(api, version) for api, one in EXAMPLES.items() for version in one.versions}
    tested |= {("produce", version) for version in REMOVED_PRODUCE_VERSIONS}
    tested |= {("sasl_authenticate", version) for version in SASL_AUTHENTICATE_VERSIONS}
    # Version 0 changes the framing, and is tested with the SASL mechanisms.
    tested |= {("sasl_handshake", 0), ("sasl_handshake", 1)}
    assert tested == {
        (api_key_map[one.api_key], version)
        for one in client.call("api_versions", 0, {}).api_keys
        for version in range(one.min_version, one.max_version + 1)
    }


@pytest.mark.parametrize("api", EXAMPLES)
def test_a_valid_request_is_served_in_every_version(brokers, api):
    example = EXAMPLES[api]
    for version in example.versions:
        client = Client(brokers)
        fields = example.build(client)
        response = client.call(api, version, fields)
        if error_codes(response) == {ErrorCode.member_id_required}:
            response = client.call(api, version, fields | {"member_id": response.member_id})
        assert {code.name for code in error_codes(response)} == {example.error} - {None}, version


@pytest.mark.parametrize("version", REMOVED_PRODUCE_VERSIONS)
def test_removed_produce_versions_close_the_connection_as_in_kafka(brokers, version):
    with connect(brokers[0]) as wire:
        wire.socket.sendall(struct.pack(">ihhihhii", 20, PRODUCE, version, 0, -1, 1, 1_000, 0))
        assert wire.is_closed()


def test_sasl_authenticates_in_every_version(secured):
    node, tokens = secured
    fields = {"mechanism": "PLAIN", "auth_bytes": b"\0a\0" + tokens["a"].encode()}
    for version in SASL_AUTHENTICATE_VERSIONS:
        with connect(node) as wire:
            assert not wire.call(API_KEYS["sasl_handshake"], 1, fields).error_code
            assert not wire.call(API_KEYS["sasl_authenticate"], version, fields).error_code
            assert wire.metadata().brokers
