"""Request validation: accepted inputs, and the code, location and text of errors."""

import json

import msgspec
import pytest

from sprawl.edge.request.json_body import decode, decode_fields, nesting_depth
from sprawl.edge.schemas.requests import Ack, Pull, Seek, SubscriptionConfig, TopicConfig
from sprawl.edge.schemas.schedules import ScheduleRequest
from sprawl.errors import InvalidRequest
from sprawl.limits import COLD_BODY_BYTES_MAX, PULL_MESSAGES_MAX


@pytest.mark.parametrize(
    ("model", "body", "location", "detail"),
    [
        (TopicConfig, {"partitions": 0}, "/partitions", "an integer between 1 and 1024, not 0"),
        (TopicConfig, {"discard": "all"}, "/discard", "one of new, old, not 'all'"),
        (TopicConfig, {"compaction": 1}, "/compaction", "true or false, not 1"),
        (TopicConfig, {"retention": None}, "/retention", "must be an object"),
        (TopicConfig, {"retention": {"count": "1"}}, "/retention/count", "or null, not '1'"),
        (Pull, {"lease_s": None}, "/lease_s", "a number between 0.1 and"),
        (Pull, {"ack_ids": ["a", "b" * 129]}, "/ack_ids/1", "128 characters, not 129"),
        (Pull, {"ack_ids": [1] * (PULL_MESSAGES_MAX + 1)}, "/ack_ids", "an array of at most"),
        (Seek, {"start": "latest"}, "/start", "allowed fields: from, offsets"),
        (Seek, {"offsets": [{}, {"offset": -1}]}, "/offsets/1/offset", "not -1"),
        (SubscriptionConfig, {"push": {"headers": {"a/b": 1}}}, "/push/headers/a~1b", "a string"),
    ],
)
def test_error_names_the_field_and_its_constraint(model, body, location, detail):
    with pytest.raises(InvalidRequest) as raised:
        decode(json.dumps(body).encode(), model)
    assert (raised.value.code, raised.value.problem["location"]) == ("invalid_member", location)
    assert detail in raised.value.detail


def test_oversized_header_map_is_not_echoed():
    headers = {f"h{index}": "secret" for index in range(1000)}
    with pytest.raises(InvalidRequest, match="not 1000") as raised:
        decode(json.dumps({"push": {"headers": headers}}).encode(), SubscriptionConfig)
    assert "secret" not in raised.value.detail


@pytest.mark.parametrize("body", [b"", b"\xef\xbb\xbf", b"\xef\xbb\xbf{}", b'{"max":0,"max":100}'])
def test_empty_body_byte_order_mark_and_duplicate_fields_are_accepted(body):
    assert decode(body, Pull) == Pull()


def test_decode_fields_adds_no_defaults_and_keeps_integers():
    assert repr(decode_fields(b'{"lease_s":5}', SubscriptionConfig)) == "{'lease_s': 5}"


def test_an_invalid_item_is_found_among_many():
    with pytest.raises(InvalidRequest) as caught:
        decode(json.dumps({"ack_ids": ["a"] * 700 + [1, "a", 2]}).encode(), Pull)
    assert caught.value.location == "/ack_ids/700"


def test_the_values_of_large_results_are_not_built():
    value = b"[%b[]]" % (b"[]," * (COLD_BODY_BYTES_MAX // 3))
    request = decode(b'{"ack_ids":["a","b"],"outputs":[null,{"json":%b}]}' % value, Ack)
    assert isinstance(request, Ack)
    assert isinstance(request.outputs[1].json, msgspec.Raw)
    assert msgspec.json.encode(request.outputs) == b'[null,{"json":%b}]' % value
    for body, code in [
        (b'{"ack_ids":%b}', "invalid_member"),
        (b'{"outputs":[{"json":%b', "bad_json"),
    ]:
        with pytest.raises(InvalidRequest) as caught:
            decode(body % value, Ack)
        assert caught.value.code == code


def test_nesting_depth():
    assert [nesting_depth(one) for one in (1, [], [1, {}], {"a": [[], [{}]]})] == [0, 1, 2, 4]


def test_a_field_with_a_description_is_validated_like_any_other():
    assert decode(b'{"topic":"t","every_s":60.0}', ScheduleRequest).every_s == 60
    with pytest.raises(InvalidRequest, match="/every_s must be an integer"):
        decode(b'{"topic":"t","every_s":0}', ScheduleRequest)
