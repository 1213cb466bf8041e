"""A link without its socket: what goes in comes out, once, whole, or the link is over."""

import os
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sprawl.cluster.links.channels import CREDIT, Channel
from sprawl.cluster.links.frames import HEAD, Kind, frame_head, frames_of
from sprawl.cluster.links.handshake import Keys
from sprawl.cluster.links.link import Link
from sprawl.cluster.links.seal import LENGTH_BYTES, Opener, Sealer
from sprawl.errors import LinkBroken, TooLarge
from sprawl.limits import (
    LINK_BODY_BYTES_MAX,
    LINK_DOUBTED_LOOKS_MAX,
    LINK_PART_BYTES,
    LINK_RECORD_BYTES_MAX,
    LINK_REQUESTS_MAX,
    LINK_SILENT_LOOKS_MAX,
)
from tests.unit.cluster.links.shaken import carry, links, written

channels = st.sampled_from(Channel)
bodies = st.lists(st.tuples(channels, st.binary(max_size=300)), min_size=1, max_size=20)
KIB64 = 64 * 1024


def send(link: Link, *sent: tuple[Channel, bytes]) -> None:
    for channel, body in sent:
        assert link.send(channel, body)


@given(bodies, st.lists(st.integers(0, 7_000), max_size=12))
def test_any_split_of_the_stream_gives_the_same_frames(
    sent: list[tuple[Channel, bytes]], cuts: list[int]
) -> None:
    one, two = links()
    half = len(sent) // 2
    send(one, *sent[:half])
    data = written(one)
    send(one, *sent[half:])
    data += written(one)
    ends = sorted({min(cut, len(data)) for cut in cuts} | {len(data)})
    pieces = [data[a:b] for a, b in zip([0, *ends], ends, strict=False)]
    got = [(f.channel, f.body) for piece in pieces for f in two.receive(piece)]
    for channel in Channel:
        assert [f for f in got if f[0] == channel] == [f for f in sent if f[0] == channel]


@given(bodies, st.data())
def test_any_flipped_bit_ends_the_link_and_gives_nothing(
    sent: list[tuple[Channel, bytes]], data: st.DataObject
) -> None:
    one, two = links()
    send(one, *sent)
    record = bytearray(one.take())
    bit = data.draw(st.integers(0, len(record) * 8 - 1))
    record[bit // 8] ^= 1 << bit % 8
    # A length that was made larger is found out when so many bytes have come.
    with pytest.raises(LinkBroken):
        assert two.receive(bytes(record) + bytes(LINK_RECORD_BYTES_MAX)) == []


def test_a_record_left_out_or_repeated_ends_the_link() -> None:
    for order in ([1], [0, 0]):
        one, two = links()
        records = []
        for _ in range(2):
            send(one, (Channel.RAFT, b"x"))
            records.append(one.take())
        *before, last = order
        for index in before:
            two.receive(records[index])
        with pytest.raises(LinkBroken):
            two.receive(records[last])


@given(st.binary(max_size=500))
def test_random_bytes_are_frames_or_a_named_error(data: bytes) -> None:
    _, two = links()
    for read in (two.receive, frames_of):
        with suppress(LinkBroken):
            read(data)


heads = st.tuples(st.integers(1, 8), channels, st.one_of(st.integers(0, 3), st.just(2**64 - 1)))


@given(st.lists(st.tuples(heads, st.binary(max_size=40)), min_size=1, max_size=30))
def test_whatever_a_peer_with_the_secret_sends_there_is_no_other_error(
    frames: list[tuple[tuple[int, Channel, int], bytes]],
) -> None:
    one, two = links()
    parts = [frame_head(Kind(k), c, i, len(b)) + b for (k, c, i), b in frames]
    with suppress(LinkBroken):
        assert all(f.kind < Kind.PART for f in two.receive(one._sealer.seal(b"".join(parts))))
        written(two)


@pytest.mark.parametrize("size", [0, 16, LINK_RECORD_BYTES_MAX + 17, 2**31 - 1, 2**31, 2**32 - 1])
def test_a_length_out_of_bounds_is_refused_before_anything_is_held(size: int) -> None:
    _, two = links()
    with pytest.raises(LinkBroken):
        two.receive(size.to_bytes(LENGTH_BYTES, "little"))


@pytest.mark.parametrize("size", [17, 1_000, 2**31, 2**32 - 1])
def test_a_frame_longer_than_its_record_is_refused(size: int) -> None:
    with pytest.raises(LinkBroken):
        frames_of(HEAD.pack(size, Channel.RAFT, Kind.MESSAGE, 0, 0) + bytes(16))


@pytest.mark.parametrize(
    "size", [0, 1, LINK_PART_BYTES, LINK_PART_BYTES + 1, 2_000_003, LINK_BODY_BYTES_MAX]
)
def test_a_body_of_any_size_arrives_whole(size: int) -> None:
    one, two = links()
    body = os.urandom(size)
    send(one, (Channel.FORWARD, body))
    assert carry(one, two) == [(Kind.MESSAGE, Channel.FORWARD, 0, body)]
    assert one.unsent_bytes == 0


def test_a_body_above_the_bound_is_refused_and_costs_no_credit() -> None:
    one, _ = links()
    before = one.credit(Channel.FORWARD)
    with pytest.raises(TooLarge):
        one.send(Channel.FORWARD, bytes(LINK_BODY_BYTES_MAX + 1))
    assert one.credit(Channel.FORWARD) == before
    assert one.unsent_bytes == 0


def test_parts_that_never_end_are_not_kept() -> None:
    one, two = links()
    part = frame_head(Kind.PART, Channel.JOIN, 1, LINK_PART_BYTES) + bytes(LINK_PART_BYTES)
    for _ in range(LINK_BODY_BYTES_MAX // LINK_PART_BYTES):
        assert two.receive(one._sealer.seal(part)) == []
    with pytest.raises(LinkBroken):
        two.receive(one._sealer.seal(part))


def test_consensus_overtakes_what_is_merely_a_lot() -> None:
    one, two = links()
    send(one, (Channel.REPLICATION, bytes(4_000_000)), (Channel.RAFT, b"vote"))
    assert [f.body for f in two.receive(one.take())] == [b"vote"]


def test_without_room_only_what_is_urgent_goes() -> None:
    one, two = links()
    send(one, (Channel.FORWARD, b"later"), (Channel.ACKS, b"now"))
    assert [f.body for f in two.receive(one.take(is_room=False))] == [b"now"]
    assert one.take(is_room=False) == b""
    assert [f.body for f in two.receive(one.take())] == [b"later"]


def test_at_no_credit_a_channel_takes_nothing_and_the_others_go_on() -> None:
    one, two = links()
    count = 0
    while one.send(Channel.FORWARD, bytes(KIB64)):
        count += 1
    assert count == -(-CREDIT[Channel.FORWARD] // (KIB64 + HEAD.size))
    assert one.request(Channel.FORWARD, b"") == 0
    others = [channel for channel in Channel if channel != Channel.FORWARD]
    assert all(one.send(channel, b"x") for channel in others)
    assert len(carry(one, two)) == count + len(others)
    carry(two, one)
    assert one.send(Channel.FORWARD, b"dealt with")


def test_an_older_version_hears_nothing_of_a_channel_that_it_does_not_know() -> None:
    """It ends the link at the first frame of one."""
    one = Link(Keys(bytes(32), bytes(32)), channel_max=7)
    (record,) = Opener(bytes(32)).open(written(one))
    assert {frame.channel for frame in frames_of(record)} == set(range(1, 8))


def test_the_credit_of_a_request_comes_back_with_its_answer() -> None:
    one, two = links()
    while one.request(Channel.FORWARD, bytes(KIB64)):
        pass
    requests = carry(one, two)
    carry(two, one)
    assert one.request(Channel.FORWARD, b"") == 0
    for _, _, request_id, _ in requests:
        two.reply(request_id, b"done")
    assert {f[0] for f in carry(two, one)} == {Kind.REPLY}
    assert one.request(Channel.FORWARD, b"")


def test_answers_need_no_credit() -> None:
    one, two = links()
    request_id = one.request(Channel.FORWARD, b"question")
    carry(one, two)
    while two.send(Channel.FORWARD, bytes(KIB64)):
        pass
    two.reply(request_id, b"answer")
    assert carry(two, one)[-1] == (Kind.REPLY, Channel.FORWARD, request_id, b"answer")


def test_a_peer_that_sends_without_credit_is_cut_off() -> None:
    one, two = links()
    one._credit[Channel.TABLE] = 1 << 40
    request = bytes(LINK_PART_BYTES)
    for _ in range(CREDIT[Channel.TABLE] // LINK_PART_BYTES):
        one.request(Channel.TABLE, request)
        carry(one, two)
    one.request(Channel.TABLE, request)
    with pytest.raises(LinkBroken, match="without credit"):
        carry(one, two)


def test_a_peer_with_too_many_open_requests_is_cut_off() -> None:
    one, two = links()
    for _ in range(LINK_REQUESTS_MAX):
        assert one.request(Channel.FORWARD, b"")
    assert one.request(Channel.FORWARD, b"") == 0
    one._asked_count = 0
    one.request(Channel.FORWARD, b"")
    with pytest.raises(LinkBroken, match="link_requests_max"):
        carry(one, two)


def test_an_answer_that_nobody_asked_for_ends_the_link() -> None:
    one, two = links()
    two._requests[1] = Channel.JOIN, 0
    two.reply(1, b"")
    with pytest.raises(LinkBroken):
        carry(two, one)


def test_keys_are_replaced_before_they_have_sealed_too_much() -> None:
    sealer, opener = Sealer(bytes(32), records_max=3), Opener(bytes(32), records_max=3)
    records = [sealer.seal(b"same") for _ in range(10)]
    assert len(set(records)) == 10
    assert opener.open(b"".join(records)) == [b"same"] * 10


def test_an_idle_peer_gives_signs_of_life_when_it_is_asked() -> None:
    one, two = links()
    for _ in range(5 * LINK_SILENT_LOOKS_MAX):
        assert one.look(in_doubt=False)
        carry(one, two)
        carry(two, one)


def test_a_peer_that_talks_and_does_not_hear_is_not_answering() -> None:
    one, two = links()
    carry(one, two)
    for count in range(1, 5):
        send(two, (Channel.RAFT, b"I lead"))
        carry(two, one)
        assert one.look(in_doubt=False)
        assert one.unanswered_looks == count
    carry(one, two)
    carry(two, one)
    assert one.unanswered_looks == 0


def test_a_silent_peer_is_dead_after_so_many_looks() -> None:
    one, _ = links()
    looks = [one.look(in_doubt=False) for _ in range(LINK_SILENT_LOOKS_MAX + 1)]
    assert looks == [True] * LINK_SILENT_LOOKS_MAX + [False]


def test_a_silent_peer_is_dead_sooner_while_this_node_may_be_cut_off() -> None:
    one, _ = links()
    looks = [one.look(in_doubt=True) for _ in range(LINK_DOUBTED_LOOKS_MAX + 1)]
    assert looks == [True] * LINK_DOUBTED_LOOKS_MAX + [False]


def test_a_doubted_peer_has_two_looks() -> None:
    one, two = links()
    one.doubt()
    assert [one.look(in_doubt=False), one.look(in_doubt=False)] == [True, False]
    one.doubt()
    carry(one, two)
    carry(two, one)
    assert all(one.look(in_doubt=False) for _ in range(LINK_SILENT_LOOKS_MAX))


def test_a_peer_that_is_doubted_again_and_again_lives_by_one_sign() -> None:
    one, two = links()
    for _ in range(LINK_SILENT_LOOKS_MAX):
        one.doubt()
        assert one.look(in_doubt=False)
        carry(one, two)
        carry(two, one)
