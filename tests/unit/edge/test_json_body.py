"""Request validation: accepted inputs, and the code, location and text of errors."""

import json

import pytest

from sprawl.edge.request.json_body import decode, decode_fields
from sprawl.edge.schemas.requests import Pull, Seek, SubscriptionConfig, TopicConfig
from sprawl.errors import InvalidRequest
from sprawl.limits import PULL_MESSAGES_MAX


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
