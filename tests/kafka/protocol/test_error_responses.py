"""A well-formed request gets a response, whatever its values and whatever its handler does."""

from contextlib import ExitStack
from datetime import timedelta
from unittest.mock import AsyncMock, Mock
from uuid import UUID

import pytest
from kio.index import load_request_schema, load_response_schema
from kio.serial import entity_reader

from sprawl.errors import Unavailable
from sprawl.kafka.api import Api
from sprawl.kafka.codec import fields_of
from sprawl.kafka.dispatcher import Dispatcher
from sprawl.kafka.errors import ErrorCode, ProtocolError
from tests.kafka.differential.request_model import API_KEYS
from tests.kafka.protocol.client import Client
from tests.kafka.protocol.examples import EXAMPLES
from tests.support.kafka.nodes import connect
from tests.support.kafka.wire import METADATA, PRODUCE, batch, error_codes, frame, produce_request

BOUNDARY_VALUES = {
    **{f"int{bits}": (-(2 ** (bits - 1)), -1, 2 ** (bits - 1) - 1) for bits in (8, 16, 32, 64)},
    "string": ("", "$sys.topics", "é/\0 >", "x" * 32_767),
    "bytes": (b"", b"\xff" * 9),
    "bool": (False, True),
    "uuid": (UUID(int=1),),
    "timedelta_i32": tuple(timedelta(milliseconds=ms) for ms in (-1, 0, 2**31 - 1)),
}


def variations(struct, fields):
    """Yield copies of a request's fields, each with one boundary value."""
    for field in fields_of(struct):
        given = fields.get(field.name)
        if isinstance(field.kind, str):
            values = BOUNDARY_VALUES.get(field.kind, ())
        else:
            values = variations(field.kind, given[0] if given else {})
        if field.is_array:
            values = [[], (given or []) * 2, *([value] for value in values)]
        for value in (*values, *[None] * field.is_nullable):
            yield fields | {field.name: value}


@pytest.mark.long
@pytest.mark.parametrize("api", EXAMPLES)
def test_boundary_values_cause_no_internal_error(brokers, api):
    key, example = API_KEYS[api], EXAMPLES[api]
    for version in {example.version_min, example.version_max}:
        client = Client(brokers)
        valid = example.build(client)
        client.call(api, version, valid)
        with ExitStack() as stack:
            pending = []
            for fields in variations(load_request_schema(key, version), valid):
                if api == "join_group" and fields["group_id"]:
                    # A second member would wait for the first.
                    fields["group_id"] = Client(brokers).name + fields["group_id"][:2_000]
                if api == "describe_transactions":
                    # Other cases initialize these ids, and kio cannot parse their start time of -1.
                    fields["transactional_ids"] = list(map(str.upper, fields["transactional_ids"]))
                wire = stack.enter_context(connect(client.node))
                pending.append((wire, wire.send(key, version, fields), fields))
            for wire, sent, fields in pending:
                codes = error_codes(wire.receive(*sent))
                assert ErrorCode.unknown_server_error not in codes, f"{version}: {fields!s:.500}"


def test_a_name_that_is_not_utf8_gets_an_error_code(client):
    with client.connect_to_leader() as wire:
        for key, fields in (
            (METADATA, {"topics": [{"name": "caf?"}]}),
            (PRODUCE, produce_request("caf?", batch(b"x"))),
        ):
            wire.socket.sendall(frame(key, 9, fields).replace(b"caf?", b"caf\xe9"))
            assert error_codes(wire.receive(key, 9, 0))


@pytest.mark.medium
def test_a_string_that_no_response_can_hold_is_not_stored(client):
    name = "?" * 20_000
    data = frame(API_KEYS["join_group"], 3, client.join() | {"protocols": [{"name": name}]})
    with connect(client.coordinator()) as wire:
        wire.socket.sendall(data.replace(name.encode(), b"\xff" * len(name)))
        assert wire.is_closed()
    (group,) = client.call("describe_groups", 4, {"groups": [client.name]}).groups
    assert not group.members


async def respond_after(error, api, version, fields):
    """Return the response to a request whose handler raises ``error``."""
    key = API_KEYS[api]
    apis = [Api(key, version, version, AsyncMock(side_effect=error))]
    dispatcher = Dispatcher(apis, None, Mock(listener=Mock(is_anonymous=False)))
    login = Mock(is_required=False, has_failed=False, sasl=None)
    data = await dispatcher.respond(frame(key, version, fields)[4:], login)
    assert not login.has_failed
    schema = load_response_schema(key, version)
    _, header_size = entity_reader(schema.__header_schema__)(data, 4)
    return entity_reader(schema)(data, 4 + header_size)[0]


@pytest.mark.parametrize("api", sorted(EXAMPLES.keys() - {"produce", "fetch", "api_versions"}))
@pytest.mark.parametrize("brokers", [1], ids=["one-node"], indirect=True)
async def test_an_exception_in_a_handler_becomes_an_error_code(client, api):
    fields = EXAMPLES[api].build(client)
    for version in EXAMPLES[api].versions:
        response = await respond_after(KeyError("secret"), api, version, fields)
        assert error_codes(response) == {ErrorCode.unknown_server_error}
        assert "secret" not in repr(response)


async def test_a_temporary_failure_is_retriable_for_each_partition():
    error = Unavailable("no leader", code="no_leader")
    fields = {"topics": [{"name": "t", "partition_indexes": [3, 5]}]}
    (topic,) = (await respond_after(error, "offset_fetch", 1, fields)).topics
    found = [(topic.name, one.partition_index, one.committed_offset) for one in topic.partitions]
    assert found == [("t", 3, -1), ("t", 5, -1)]
    assert error_codes(topic) == {ErrorCode.coordinator_not_available}


async def test_a_failure_to_list_topics_is_not_reported_as_an_empty_list():
    with pytest.raises(ProtocolError):
        await respond_after(KeyError(), "metadata", 12, {"topics": None})
