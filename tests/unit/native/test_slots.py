"""Compare the native slot table with its reference model on random tables."""

import struct
from random import Random

import pytest
import xxhash
from hypothesis import given, settings
from hypothesis import strategies as st

from sprawl._native import SlotTable
from tests.models import slots as model


@st.composite
def tables(draw: st.DrawFn) -> model.SlotTable:
    members = draw(st.lists(st.text("abé-0", min_size=1, max_size=12), min_size=1, unique=True))
    indexes = list(range(len(members)))

    def entry() -> model.Entry:
        few = st.lists(st.sampled_from(indexes), min_size=1, max_size=7, unique=True)
        replicas = draw(few)
        leader = draw(st.sampled_from([None, *replicas]))
        in_sync = draw(st.integers(0, 2 ** len(replicas) - 1))
        return leader, draw(st.integers(0, 2**32 - 1)), replicas, in_sync

    some = [entry() for _ in range(4)]
    picks = Random(draw(st.integers(0, 2**32)))  # a draw for each slot would be too much data
    entries = [picks.choice(some) for _ in range(model.SLOTS_COUNT)]
    return model.SlotTable(members, entries, draw(st.integers(0, 2**64 - 1)))


@pytest.mark.medium
@settings(max_examples=25, deadline=None)
@given(tables())
def test_table_and_encoding_match_model(reference: model.SlotTable) -> None:
    table = SlotTable(reference.members, reference.slots, reference.table_epoch)
    assert table.encode() == reference.encode()
    again = SlotTable.decode(reference.encode())
    assert again == table
    assert again.members == reference.members
    assert again.table_epoch == reference.table_epoch
    assert again.entries() == reference.slots
    for slot in (0, 1, 2047, 4095):
        leader, epoch, replicas, _ = reference.slots[slot]
        assert (again.leader(slot), again.epoch(slot)) == (leader, epoch)
        assert again.replicas(slot) == replicas
        assert again.leader_id(slot) == (None if leader is None else reference.members[leader])


@pytest.mark.medium
@settings(max_examples=25, deadline=None)
@given(tables())
def test_equal_slots_are_grouped_in_order_of_first_occurrence(reference: model.SlotTable) -> None:
    entries = {repr(entry): entry for entry in reference.slots}.values()
    assert SlotTable.decode(reference.encode()).groups() == [
        (entry, [slot for slot, other in enumerate(reference.slots) if other == entry])
        for entry in entries
    ]


@pytest.mark.medium
@settings(max_examples=25, deadline=None)
@given(tables(), st.data())
def test_corrupt_bytes_are_rejected(reference: model.SlotTable, data: st.DataObject) -> None:
    encoded = bytearray(reference.encode())
    at = data.draw(st.integers(0, len(encoded) - 1))
    with pytest.raises(ValueError, match="slot table"):
        SlotTable.decode(bytes(encoded[:at]))
    encoded[at] ^= data.draw(st.integers(1, 255))
    with pytest.raises(ValueError, match="slot table"):
        SlotTable.decode(bytes(encoded))


def test_single_node_leads_every_slot() -> None:
    table = SlotTable.single("n1", 3)
    assert table.entries() == [(0, 3, [0], 1)] * model.SLOTS_COUNT
    assert (table.members, table.table_epoch) == (["n1"], 3)
    assert (table.member("n1"), table.member("n2")) == (0, None)


def test_invalid_table_with_valid_checksum_is_rejected() -> None:
    body = bytearray(SlotTable.single("n1", 3).encode()[:-8])
    struct.pack_into("<H", body, 16 + 3 + 4, 1)  # give slot 0 a nonexistent leader
    with pytest.raises(ValueError, match="slot 0 is led by 1, which is not one of its replicas"):
        SlotTable.decode(bytes(body) + struct.pack("<Q", xxhash.xxh3_64_intdigest(bytes(body))))


def test_out_of_range_slot_raises_index_error() -> None:
    table = SlotTable.single("n1", 3)
    for lookup in (table.leader, table.leader_id, table.epoch):
        with pytest.raises(IndexError, match="slot 4096 is not below slots_count 4096"):
            lookup(4096)
