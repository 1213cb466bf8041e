"""Protobuf field encoding and decoding."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sprawl.predictor.protobuf import Value, field, fields

numbers = st.integers(1, 2**29 - 1)
values = st.integers(0, 2**64 - 1) | st.binary(max_size=300)


@given(st.lists(st.tuples(numbers, values)))
def test_fields_round_trip(written: list[tuple[int, Value]]) -> None:
    assert [*fields(b"".join(field(*each) for each in written))] == written


@given(numbers, values, st.data())
def test_truncated_field_is_rejected(number: int, value: Value, data: st.DataObject) -> None:
    whole = field(number, value)
    part = whole[: data.draw(st.integers(1, len(whole) - 1))]
    with pytest.raises(ValueError, match="byte"):
        list(fields(part))


@pytest.mark.parametrize("data", [b"\x09" + bytes(8), b"\x0d" + bytes(4), b"\x80" * 20])
def test_unsupported_wire_types_are_rejected(data: bytes) -> None:
    with pytest.raises(ValueError, match="byte"):
        list(fields(data))
