"""Gossiped rates fit in one report and survive their lossy encoding."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sprawl.cluster.load import SlotLoad
from sprawl.cluster.rates import Rates, decode_rates, encode_rates
from sprawl.limits import GOSSIP_REPORT_BYTES_MAX, LOAD_SLOTS_MAX, PREDICTOR_SLOTS_MAX, SLOTS_COUNT

WORK = st.floats(0.1, 1e8)


@pytest.mark.medium
@given(st.integers(0, SLOTS_COUNT - 1), WORK, WORK | st.just(0.0))
def test_slot_work_round_trips_within_tolerance(slot: int, work: float, peak: float) -> None:
    rates = Rates(12.5, 1_000.5, 128_064.0, 3.0, (SlotLoad(slot, work, peak),), 70)
    arrived = decode_rates(encode_rates(rates))
    assert arrived is not None
    assert arrived._replace(slots=()) == rates._replace(slots=())
    (told,) = arrived.slots
    assert told.slot == slot
    assert abs(told.work - work) <= 0.003 * work + 0.051
    assert abs(told.peak - peak) <= 0.003 * peak + 0.051


def test_maximum_number_of_slots_fits() -> None:
    busy = [SlotLoad(slot, 1e12) for slot in range(LOAD_SLOTS_MAX)]
    soon = [SlotLoad(SLOTS_COUNT - 1 - at, 0, 5) for at in range(PREDICTOR_SLOTS_MAX)]
    body = encode_rates(Rates(slots=(*busy, *soon), utilization_percent=100))
    assert len(body) <= GOSSIP_REPORT_BYTES_MAX
    arrived = decode_rates(body)
    assert arrived is not None
    assert [told.slot for told in arrived.slots] == [told.slot for told in (*busy, *soon)]


@pytest.mark.parametrize("odd", [math.nan, math.inf, -1.0, 1e30])
def test_out_of_range_values_are_rejected(odd: float) -> None:
    assert decode_rates(encode_rates(Rates(appended_per_s=odd))) is None


def test_trailing_bytes_are_ignored_but_truncation_and_other_versions_are_rejected() -> None:
    body = encode_rates(Rates(slots=(SlotLoad(1, 2, 3),)))
    assert decode_rates(body) == Rates(slots=(SlotLoad(1, 2, 3),))
    assert decode_rates(body + b"\x07later") == Rates(
        slots=(SlotLoad(1, 2, 3),), utilization_percent=7
    )
    assert [decode_rates(body[:end]) for end in range(len(body))] == [None] * len(body)
    assert decode_rates(b"\x02" + body[1:]) is None
