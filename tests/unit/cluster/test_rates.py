"""What a node has to do fits one report, and arrives nearly as it was."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sprawl.cluster.load import SlotLoad
from sprawl.cluster.rates import Rates, decode_rates, encode_rates
from sprawl.limits import GOSSIP_REPORT_BYTES_MAX, LOAD_SLOTS_MAX, PREDICTOR_SLOTS_MAX, SLOTS_COUNT

WORK = st.floats(0.1, 1e8)


@given(st.integers(0, SLOTS_COUNT - 1), WORK, WORK | st.just(0.0))
def test_the_work_of_a_slot_arrives_nearly_as_it_was(slot: int, work: float, peak: float) -> None:
    rates = Rates(12.5, 1_000.5, 128_064.0, 3.0, (SlotLoad(slot, work, peak),))
    arrived = decode_rates(encode_rates(rates))
    assert arrived is not None
    assert arrived[:-1] == rates[:-1]
    (told,) = arrived.slots
    assert told.slot == slot
    assert abs(told.work - work) <= 0.003 * work + 0.051
    assert abs(told.peak - peak) <= 0.003 * peak + 0.051


def test_all_slots_that_a_node_tells_of_fit() -> None:
    busy = [SlotLoad(slot, 1e12) for slot in range(LOAD_SLOTS_MAX)]
    soon = [SlotLoad(SLOTS_COUNT - 1 - at, 0, 5) for at in range(PREDICTOR_SLOTS_MAX)]
    body = encode_rates(Rates(slots=(*busy, *soon)))
    assert len(body) <= GOSSIP_REPORT_BYTES_MAX
    arrived = decode_rates(body)
    assert arrived is not None
    assert [told.slot for told in arrived.slots] == [told.slot for told in (*busy, *soon)]


@pytest.mark.parametrize("odd", [math.nan, math.inf, -1.0, 1e30])
def test_figures_that_nobody_can_count_with_are_no_report(odd: float) -> None:
    assert decode_rates(encode_rates(Rates(appended_per_s=odd))) is None


def test_a_report_may_be_longer_but_not_shorter_or_of_another_version() -> None:
    body = encode_rates(Rates(slots=(SlotLoad(1, 2, 3),)))
    assert decode_rates(body + b"later") == Rates(slots=(SlotLoad(1, 2, 3),))
    assert [decode_rates(body[:end]) for end in range(len(body))] == [None] * len(body)
    assert decode_rates(b"\x02" + body[1:]) is None
