"""Gossip bodies round-trip, and arbitrary bytes decode safely."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from sprawl.cluster.gossip.member import Member
from sprawl.cluster.gossip.messages import (
    SEAL_BYTES,
    Ack,
    Broadcast,
    Datagram,
    IndirectPing,
    Nack,
    Page,
    PageRequest,
    Ping,
    Update,
    decoded,
    decoded_state,
    encoded,
    encoded_state,
    size_of,
    update_capacity,
)
from sprawl.limits import (
    GOSSIP_DATAGRAM_BYTES_MAX,
    GOSSIP_INCARNATION_MAX,
    GOSSIP_META_BYTES_MAX,
    NODE_ID_BYTES_MAX,
)

ids = st.from_regex(rf"[A-Za-z0-9_.:-]{{1,{NODE_ID_BYTES_MAX}}}", fullmatch=True)
incarnations = st.integers(0, GOSSIP_INCARNATION_MAX)
numbers = st.integers(0, (1 << 62) - 1)
addresses = st.tuples(
    st.ip_addresses().filter(lambda a: not (a.is_unspecified or a.is_multicast)).map(str),
    st.integers(1, 65_535),
)
members = st.builds(
    Member,
    ids,
    incarnations,
    st.sampled_from(["alive", "suspect", "dead", "left"]),
    addresses,
    st.binary(max_size=GOSSIP_META_BYTES_MAX),
)
updates = st.builds(Update, members, st.lists(ids, max_size=3).map(tuple))
messages = st.one_of(
    st.builds(Ping, numbers, ids, incarnations),
    st.builds(Ack, numbers),
    st.builds(Nack, numbers),
    st.builds(IndirectPing, numbers, ids, incarnations, addresses),
    st.builds(Broadcast),
    st.builds(PageRequest, ids),
    st.builds(Page, ids),
)
datagrams = st.builds(
    Datagram, ids, st.text("0123456789abcdef", max_size=32), messages, st.lists(updates).map(tuple)
)


@pytest.mark.medium
@given(datagrams)
def test_datagram_round_trips(datagram: Datagram) -> None:
    assert decoded(datagram.sender, encoded(datagram)) == datagram
    state = encoded_state(datagram.cluster_id, datagram.updates)
    read = decoded_state("n", state)
    assert read is not None
    assert read.updates == datagram.updates


@given(st.binary())
def test_arbitrary_bytes_decode_safely(body: bytes) -> None:
    assert decoded("n", body) is None or isinstance(decoded("n", body), Datagram)
    assert decoded_state("n", body) is None or body[0] == 1


@pytest.mark.medium
@given(datagrams, st.data())
def test_corrupt_body_decodes_safely(datagram: Datagram, data: st.DataObject) -> None:
    body = bytearray(encoded(datagram))
    for _ in range(data.draw(st.integers(1, 4))):
        body[data.draw(st.integers(0, len(body) - 1))] = data.draw(st.integers(0, 255))
    cut = data.draw(st.integers(0, len(body)))
    for corrupt in (bytes(body), bytes(body[:cut])):
        read = decoded("n", corrupt)
        assert read is None or decoded("n", encoded(read)) == read


@pytest.mark.medium
@given(datagrams)
def test_update_capacity_is_never_overstated(datagram: Datagram) -> None:
    capacity = update_capacity(datagram.message, datagram.sender, datagram.cluster_id)
    taken = []
    for update in datagram.updates:
        if size_of(update) <= capacity:
            capacity -= size_of(update)
            taken.append(update)
    body = encoded(msgspec.structs.replace(datagram, updates=tuple(taken)))
    assert len(body) + len(datagram.sender) + SEAL_BYTES <= GOSSIP_DATAGRAM_BYTES_MAX


def test_the_longest_record_fits_beside_the_longest_message() -> None:
    name, host = "n" * NODE_ID_BYTES_MAX, "1111:2222:3333:4444:5555:6666:7777:8888"
    reach = IndirectPing((1 << 62) - 1, name, GOSSIP_INCARNATION_MAX, (host, 65_535))
    alive = Member(name, GOSSIP_INCARNATION_MAX, "alive", (host, 65_535), b"m" * 512)
    suspect = Update(msgspec.structs.replace(alive, state="suspect", meta=b""), (name,) * 3)
    capacity = update_capacity(reach, name, "c" * 32)
    assert size_of(Update(alive)) <= capacity
    assert size_of(suspect) <= capacity


@pytest.mark.parametrize(
    "member",
    [
        ["n", 1 << 63, "alive", ["10.0.0.1", 1], b""],
        ["n", GOSSIP_INCARNATION_MAX + 1, "alive", ["10.0.0.1", 1], b""],
        ["n", -1, "alive", ["10.0.0.1", 1], b""],
        ["n\n", 1, "alive", ["10.0.0.1", 1], b""],
        ["n" * 129, 1, "alive", ["10.0.0.1", 1], b""],
        ["", 1, "alive", ["10.0.0.1", 1], b""],
        ["n", 1, "undead", ["10.0.0.1", 1], b""],
        ["n", 1, "alive", ["example.org", 1], b""],
        ["n", 1, "alive", ["0.0.0.0", 1], b""],
        ["n", 1, "alive", ["224.0.0.1", 1], b""],
        ["n", 1, "alive", ["10.0.0.1", 0], b""],
        ["n", 1, "alive", ["10.0.0.1", 65_536], b""],
        ["n", 1, "alive", ["10.0.0.1", 1], bytes(513)],
    ],
)
def test_out_of_range_member_is_rejected(member: list[object]) -> None:
    def body(value: list[object]) -> bytes:
        return msgspec.msgpack.encode(["", [4], [[value, []]]])

    assert decoded("n", body(["n", 1, "alive", ["10.0.0.1", 1], b""])) is not None
    assert decoded("n", body(member)) is None
