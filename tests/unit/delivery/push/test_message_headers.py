"""A message's headers and key arrive in a decodable form, or are reported as omitted."""

from base64 import b64encode
from typing import Any
from urllib.parse import unquote_to_bytes

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from sprawl.delivery.push.request import encode_request
from sprawl.delivery.push.target import read_target
from sprawl.delivery.state.config import PushConfig

MESSAGE = {"id": "abc-0-7", "timestamp": "2026-01-02T03:04:05.678Z", "attempt": 1, "payload": "x"}
PUSH = PushConfig(url="https://example.com/hook")


def _head(**message: Any) -> bytes:
    target, options = read_target(PUSH.url), {"topic": "t", "subscription": "s", "now_s": 0}
    request = encode_request(target, PUSH, MESSAGE | message, secrets=[b"s" * 32], **options)
    return request.partition(b"\r\n\r\n")[0]


def _received(**message: Any) -> dict[str, str]:
    """Parse the request's headers as a server does, which strips their values."""
    lines = [line.partition(":") for line in _head(**message).decode("ascii").split("\r\n")[1:]]
    return {name: value.strip() for name, _, value in lines}


@pytest.mark.medium
@given(st.binary(max_size=20))
@example("Zoë".encode())
@example(b"Zo%C3%AB")
@example(b" \xff")
@example(b"\xff  ")
@example(b" ")
def test_percent_decoding_restores_any_value(value: bytes) -> None:
    received = _received(headers={"name": {"base64": b64encode(value).decode()}})
    assert unquote_to_bytes(received["sprawl-header-name"]) == value
    assert [name for name in received if name.endswith("-name")] == ["sprawl-header-name"]


@pytest.mark.parametrize(
    ("value", "sent"), [("a b/c?d", "a b/c?d"), ("Zoë", "Zo%C3%AB"), ("Zo%C3%AB", "Zo%25C3%25AB")]
)
def test_only_what_http_cannot_carry_and_the_percent_sign_are_encoded(value, sent) -> None:
    received = _received(headers={"name": value})
    assert received["sprawl-header-name"] == sent and "sprawl-omitted-headers" not in received


def test_value_is_reported_if_its_encoded_form_does_not_fit() -> None:
    received = _received(headers={"name": "%" * 7_000})
    assert received["sprawl-omitted-names"] == "name" and "sprawl-header-name" not in received


def test_attribute_that_both_bindings_give_is_reported() -> None:
    received = _received(header_list=[["ce-id", "1"], ["ce_id", "2"]])
    assert (received["ce-id"], received["sprawl-omitted-names"]) == ("1", "ce_id")


def test_repeated_name_does_not_replace_the_first_value() -> None:
    assert _received(header_list=[["a", "1"], ["a", "2%"]])["sprawl-header-a"] == "1"


@pytest.mark.parametrize(
    ("message", "names"),
    [
        ({"headers": {"greek": "λ" * 3_000, "a": "1"}}, "greek"),
        ({"key": "λ" * 3_000, "headers": {"a": "1"}}, "sprawl-key"),
        ({"headers": {"a": "1", "no, token": "2"}}, "no%2C%20token"),
        ({"headers": {"a": "1", "A": "2"}}, "A"),
        ({"headers": {"a": "1"}, "header_list": [["a", "1"], ["a", "2"]]}, "a"),
        ({"headers": {"a": "1", "b": ""}, "header_list": [["a", "1"], ["b", None]]}, "b"),
    ],
)
def test_omission_is_reported(message: dict[str, Any], names: str) -> None:
    received = _received(**message)
    assert (received["sprawl-omitted-headers"], received["sprawl-omitted-names"]) == ("1", names)
    assert [name for name in received if name.startswith("sprawl-header-")] == ["sprawl-header-a"]
    assert received["sprawl-header-a"] == "1"


@pytest.mark.parametrize("value", ["", "λ" * 40, "x" * 250])
def test_head_fits_the_default_limits_of_servers(value: str) -> None:
    headers = {f"h{number}": value for number in range(2_000)}
    message = {"headers": headers, "key": "λ" * 2_000, "content_type": "x" * 255}
    received = _received(**message)
    assert len(_head(**message)) < 16_000 and len(received) < 100
    sent = sum(name.startswith("sprawl-header-") for name in received)
    assert sent + int(received["sprawl-omitted-headers"]) == len(headers)


def test_kafka_binary_mode_event_keeps_its_attributes() -> None:
    attributes = {"ce_id": "order-1", "ce_type": "created", "ce_subject": 'Zoë "5%"'}
    received = _received(headers={**attributes, "content-type": "application/avro"})
    assert (received["ce-id"], received["ce-type"]) == ("order-1", "created")
    assert received["ce-subject"] == "Zo%C3%AB%20%225%25%22"
    assert received["content-type"] == "application/avro"
    assert received["webhook-id"] == "abc-0-7" and "sprawl-header-ce_id" not in received
    assert "sprawl-omitted-headers" not in received


def test_kafka_structured_mode_event_keeps_its_content_type() -> None:
    content_type = "Application/CloudEvents+json; charset=UTF-8"
    received = _received(headers={"content-type": content_type, "ce_id": "1"}, key="k")
    assert (received["content-type"], received["sprawl-key"]) == (content_type, "k")
    assert not [name for name in received if name.startswith("ce-")]


@pytest.mark.parametrize("name", ["ce_datacontenttype", "ce-datacontenttype"])
def test_datacontenttype_becomes_the_content_type(name: str) -> None:
    received = _received(headers={name: "text/xml"})
    assert received["content-type"] == "text/xml" and "ce-datacontenttype" not in received


def test_values_in_http_form_are_not_encoded_twice() -> None:
    received = _received(headers={"ce-subject": "Zo%C3%AB 5%", "tracestate": "a=5%"})
    assert (received["ce-subject"], received["tracestate"]) == ("Zo%C3%AB 5%25", "a=5%")


def test_invalid_protocol_values_are_sent_as_ordinary_headers() -> None:
    binary = {"base64": "/w=="}
    headers = {"ce_id": binary, "traceparent": binary, "content-type": "a\r\nb: c"}
    received = _received(headers=headers)
    assert received["ce-id"] == "abc-0-7" and not {"traceparent", "content-type"} & set(received)
    assert received["sprawl-header-ce_id"] == received["sprawl-header-traceparent"] == "%FF"


def test_key_arrives_when_it_cannot_be_the_partition_key() -> None:
    assert _received(key_base64="/yA=")["sprawl-key"] == "%FF%20"
    received = _received(key="k", headers={"ce_partitionkey": "other"})
    assert (received["sprawl-key"], received["ce-partitionkey"]) == ("k", "other")
