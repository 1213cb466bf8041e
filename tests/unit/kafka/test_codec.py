"""The codec agrees with kio on every version of every advertised API, and survives corrupt input."""

from contextlib import suppress
from datetime import UTC, datetime, timedelta
from io import BytesIO
from random import Random
from unittest.mock import Mock
from uuid import UUID

import pytest
from kio.index import load_request_schema, load_response_schema
from kio.schema.metadata.v12.response import MetadataResponse, MetadataResponseTopic
from kio.serial import entity_writer

from sprawl._hot.kafka_codec import Rows
from sprawl.kafka.codec import Decoder, encode_response, encode_struct, fields_of
from sprawl.kafka.errors import ErrorCode, ProtocolError
from sprawl.kafka.handlers import build_apis
from sprawl.limits import KAFKA_REQUEST_ITEMS_MAX
from tests.fuzz.mutations import changed
from tests.support.kafka.wire import METADATA, PRODUCE, frame

DESCRIBE_GROUPS, API_VERSIONS = 15, 18
SAMPLES = {
    **{f"int{n}": [-(2 ** (n - 1)), -2, -1, 0, 2 ** (n - 1) - 1] for n in (8, 16, 32, 64)},
    **{kind: [b"", b"\xff\0", bytes(300)] for kind in ("bytes", "records")},
    "uint16": [0, 65_535],
    "bool": [False, True],
    "float64": [0.0, -1.5],
    "string": ["", "é\0", "x" * 126, "x" * 127],
    "uuid": [UUID(int=1), UUID(int=2**128 - 2)],
    "error_code": list(ErrorCode),
    "timedelta_i32": [timedelta(milliseconds=ms) for ms in (-1, 0, 2**31 - 1)],
    "timedelta_i64": [timedelta(milliseconds=ms) for ms in (-1, 0, 2**40 + 1)],
    "datetime_i64": [datetime.fromtimestamp(seconds, UTC) for seconds in (0, 1_800_000_000.125)],
}


def advertised_versions():
    yield from ((API_VERSIONS, version) for version in range(5))
    for api in build_apis(Mock(), lambda _, task: task.close()):
        # Produce is advertised from version 0, but has no schema before version 3.
        first = 3 if api.key == PRODUCE else api.version_min
        yield from ((api.key, version) for version in range(first, api.version_max + 1))


def random_struct(struct, rng):
    """Return random fields, kio's instance for them, and the same without its tagged fields."""
    fields, whole, untagged = {}, {}, {}
    for field in fields_of(struct):
        if field.default is None or rng.random() < 0.8:
            fields[field.name], whole[field.name], value = random_field(field, rng)
            untagged[field.name] = value if field.tag is None else field.default
    return fields, struct(**whole), struct(**untagged)


def random_field(field, rng):
    if field.is_nullable and rng.random() < 0.3:
        return None, None, None
    if field.is_array:
        items = [random_value(field.kind, rng) for _ in range(rng.randrange(3))]
        return tuple(zip(*items, strict=True)) or ((), (), ())
    return random_value(field.kind, rng)


def random_value(kind, rng):
    return random_struct(kind, rng) if isinstance(kind, type) else (rng.choice(SAMPLES[kind]),) * 3


def encode_with_kio(*structs):
    out = BytesIO()
    for struct in structs:
        entity_writer(type(struct))(out, struct)
    return out.getvalue()


@pytest.mark.long
async def test_responses_are_encoded_as_by_kio():
    rng = Random(1)
    for key, version in list(advertised_versions()) * 20:
        schema = load_response_schema(key, version)
        fields, response, _ = random_struct(schema, rng)
        data = encode_with_kio(schema.__header_schema__(correlation_id=7), response)
        assert encode_response(key, version, 7, fields) == len(data).to_bytes(4) + data, response


@pytest.mark.long
async def test_requests_from_kio_are_decoded_and_their_mutations_do_not_crash():
    rng = Random(1)
    for key, version in list(advertised_versions()) * 20:
        schema = load_request_schema(key, version)
        header = schema.__header_schema__(
            request_api_key=key, request_api_version=version, correlation_id=-2, client_id="é"
        )
        fields, request, untagged = random_struct(schema, rng)
        decoder = Decoder(data := encode_with_kio(header, request))
        assert (decoder.header, decoder.body()) == ((key, version, -2, "é"), untagged)
        assert encode_struct(schema, fields) == encode_with_kio(request), request
        with pytest.raises(ProtocolError, match="beyond the end"):
            Decoder(data[: rng.randrange(len(data))]).body()
        for _ in range(20):
            with suppress(ProtocolError):
                Decoder(data[:4] + changed(data[4:], [data], rng)).body()


def test_unknown_tagged_fields_are_skipped():
    data = frame(METADATA, 9, {})[4:]
    assert Decoder(data[:-1] + b"\x01\x63\x02ab").body() == Decoder(data).body()


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (b"\xff\xff\xff\xff\x7f", f"kafka_request_items_max {KAFKA_REQUEST_ITEMS_MAX}"),
        (b"\x01\x00\xff\xff\x7f", "kafka_request_items_max"),
        (b"\xff" * 6, "longer than 5 bytes"),
        (b"\x02\x00", "groups is null"),
        (b"\x02\x81\x80\x02", "length 32768"),
        (b"\x01\x00\x01\x00\xff\xff\xff\xff\x7f", "beyond the end"),
    ],
)
def test_a_malformed_request_is_rejected(body, message):
    with pytest.raises(ProtocolError, match=message):
        Decoder(frame(DESCRIBE_GROUPS, 5, body)[4:]).body()


def test_invalid_utf_8_is_replaced_as_in_kafka():
    request = Decoder(frame(DESCRIBE_GROUPS, 5, b"\x02\x02\xff\x00\x00")[4:]).body()
    assert request.groups == ("\N{REPLACEMENT CHARACTER}",)


@pytest.mark.parametrize("version", [0, 12])
def test_rows_are_encoded_like_dicts(version):
    names, rows = ("rack", "node_id", "host"), [("a", 1, "x"), (None, 2, "y")]
    dicts = [dict(zip(names, row, strict=True)) for row in rows]
    expected = encode_response(METADATA, version, 1, {"brokers": dicts})
    assert encode_response(METADATA, version, 1, {"brokers": Rows(names, rows)}) == expected


def test_encoded_structs_and_bodies_are_copied():
    topic = {"name": "t", "partitions": [{"partition_index": 3}]}
    body = encode_struct(
        MetadataResponse, {"topics": [encode_struct(MetadataResponseTopic, topic)]}
    )
    expected = encode_response(METADATA, 12, 1, {"topics": [topic]})
    assert encode_response(METADATA, 12, 1, body) == expected


@pytest.mark.parametrize("fields", [{"controller_id": 2**31}, {"cluster_id": "x" * 2**15}])
def test_a_value_is_never_truncated(fields):
    with pytest.raises(OverflowError, match=next(iter(fields))):
        encode_response(METADATA, 2, 1, fields)
