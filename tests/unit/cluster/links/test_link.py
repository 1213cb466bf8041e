"""The link state machine delivers each frame intact and once, or closes the link."""

import os
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sprawl.cluster.links.handshake import Keys
from sprawl.cluster.links.heartbeats import IN_USE, PONG, RECEIVED
from sprawl.errors import LinkBroken, TooLarge
from sprawl.limits import (
    LINK_BODY_BYTES_MAX,
    LINK_PART_BYTES,
    LINK_RECORD_BYTES_MAX,
    LINK_REQUESTS_MAX,
)
from sprawl.rpc.channels import Channel
from tests.models.link import CREDIT, Link
from tests.models.link_frames import HEAD, Kind, decode_frames, frame_header
from tests.models.link_records import LENGTH_BYTES, Opener
from tests.support.fakes.native_link import NativeLink
from tests.unit.cluster.links.in_memory import carry, links, written

channels = st.sampled_from(Channel)
bodies = st.lists(st.tuples(channels, st.binary(max_size=300)), min_size=1, max_size=20)
KIB64 = 64 * 1024


def send(link: NativeLink, *sent: tuple[Channel, bytes]) -> None:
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
def test_any_flipped_bit_closes_the_link_without_delivery(
    sent: list[tuple[Channel, bytes]], data: st.DataObject
) -> None:
    one, two = links()
    send(one, *sent)
    record = bytearray(one.take())
    bit = data.draw(st.integers(0, len(record) * 8 - 1))
    record[bit // 8] ^= 1 << bit % 8
    # An increased length is detected only once that many bytes have arrived.
    with pytest.raises(LinkBroken):
        assert two.receive(bytes(record) + bytes(LINK_RECORD_BYTES_MAX)) == []


def test_dropped_or_replayed_record_closes_the_link() -> None:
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
def test_random_bytes_are_never_delivered(data: bytes) -> None:
    _, two = links()
    with suppress(LinkBroken):
        assert two.receive(data) == []


heads = st.tuples(st.integers(1, 8), channels, st.one_of(st.integers(0, 3), st.just(2**64 - 1)))


@given(st.lists(st.tuples(heads, st.binary(max_size=40)), min_size=1, max_size=30))
def test_arbitrary_authenticated_input_raises_only_link_broken(
    frames: list[tuple[tuple[int, Channel, int], bytes]],
) -> None:
    one, two = links(Link)
    parts = [frame_header(Kind(k), c, i, len(b)) + b for (k, c, i), b in frames]
    with suppress(LinkBroken):
        assert all(f.kind < Kind.PART for f in two.receive(one._sealer.seal(b"".join(parts))))
        written(two)


@pytest.mark.parametrize("size", [0, 16, LINK_RECORD_BYTES_MAX + 17, 2**31 - 1, 2**31, 2**32 - 1])
def test_invalid_record_length_is_rejected_before_buffering(size: int) -> None:
    _, two = links()
    with pytest.raises(LinkBroken):
        two.receive(size.to_bytes(LENGTH_BYTES, "little"))


@pytest.mark.parametrize("size", [17, 1_000, 2**31, 2**32 - 1])
def test_frame_longer_than_its_record_is_rejected(size: int) -> None:
    one, two = links(Link)
    with pytest.raises(LinkBroken):
        two.receive(one._sealer.seal(HEAD.pack(size, Channel.RAFT, Kind.MESSAGE, 0, 0) + bytes(16)))


@pytest.mark.parametrize(
    "size", [0, 1, LINK_PART_BYTES, LINK_PART_BYTES + 1, 2_000_003, LINK_BODY_BYTES_MAX]
)
def test_a_body_of_any_size_arrives_whole(size: int) -> None:
    one, two = links()
    body = os.urandom(size)
    send(one, (Channel.FORWARD, body))
    assert carry(one, two) == [(Kind.MESSAGE, Channel.FORWARD, 0, body)]
    assert one.unsent_bytes == 0


def test_oversized_body_is_rejected_and_costs_no_credit() -> None:
    one, _ = links()
    before = one.credit(Channel.FORWARD)
    with pytest.raises(TooLarge):
        one.send(Channel.FORWARD, bytes(LINK_BODY_BYTES_MAX + 1))
    assert one.credit(Channel.FORWARD) == before
    assert one.unsent_bytes == 0


def test_fragment_reassembly_is_bounded() -> None:
    one, two = links(Link)
    part = frame_header(Kind.PART, Channel.JOIN, 1, LINK_PART_BYTES) + bytes(LINK_PART_BYTES)
    for _ in range(LINK_BODY_BYTES_MAX // LINK_PART_BYTES):
        assert two.receive(one._sealer.seal(part)) == []
    with pytest.raises(LinkBroken):
        two.receive(one._sealer.seal(part))


def test_raft_frames_overtake_bulk_frames() -> None:
    one, two = links()
    send(one, (Channel.REPLICATION, bytes(4_000_000)), (Channel.RAFT, b"vote"))
    assert [f.body for f in two.receive(one.take())] == [b"vote"]


def test_only_urgent_frames_are_sent_while_the_socket_is_full() -> None:
    one, two = links()
    send(one, (Channel.FORWARD, b"later"), (Channel.ACKS, b"now"))
    assert [f.body for f in two.receive(one.take(allow_bulk=False))] == [b"now"]
    assert one.take(allow_bulk=False) == b""
    assert [f.body for f in two.receive(one.take())] == [b"later"]


def test_channel_without_credit_does_not_block_others() -> None:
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


def test_peer_gets_no_frames_for_a_channel_it_does_not_know() -> None:
    """The peer would close the link at the first such frame."""
    one = NativeLink(Keys(bytes(32), bytes(32)), channel_max=7)
    (record,) = Opener(bytes(32)).open(written(one))
    assert {frame.channel for frame in decode_frames(record)} == set(range(1, 8))


def test_request_credit_is_returned_with_the_response() -> None:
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


def test_responses_need_no_credit() -> None:
    one, two = links()
    request_id = one.request(Channel.FORWARD, b"question")
    carry(one, two)
    while two.send(Channel.FORWARD, bytes(KIB64)):
        pass
    two.reply(request_id, b"answer")
    assert carry(two, one)[-1] == (Kind.REPLY, Channel.FORWARD, request_id, b"answer")


def test_sending_without_credit_closes_the_link() -> None:
    one, two = links(Link)
    one._credit[Channel.TABLE] = 1 << 40
    request = bytes(LINK_PART_BYTES)
    for _ in range(CREDIT[Channel.TABLE] // LINK_PART_BYTES):
        one.request(Channel.TABLE, request)
        carry(one, two)
    one.request(Channel.TABLE, request)
    with pytest.raises(LinkBroken, match="without credit"):
        carry(one, two)


def test_too_many_pending_requests_close_the_link() -> None:
    one, two = links(Link)
    for _ in range(LINK_REQUESTS_MAX):
        assert one.request(Channel.FORWARD, b"")
    assert one.request(Channel.FORWARD, b"") == 0
    one._pending_count = 0
    one.request(Channel.FORWARD, b"")
    with pytest.raises(LinkBroken, match="link_requests_max"):
        carry(one, two)


def test_unsolicited_response_closes_the_link() -> None:
    one, two = links(Link)
    one._requests[1] = Channel.JOIN, 0
    one.reply(1, b"")
    with pytest.raises(LinkBroken):
        carry(one, two)


def test_keys_rotate_at_the_record_limit() -> None:
    link = NativeLink(Keys(bytes(32), bytes(32)), channel_max=0, key_records_max=3)
    records = []
    for _ in range(10):
        link.ping()
        records.append(link.take())
    assert len(set(records)) == 10
    ping = frame_header(Kind.PING, Channel.RAFT, 0, 0)
    assert Opener(bytes(32), records_max=3).open(b"".join(records)) == [ping] * 10


def test_idle_peer_responds_to_a_ping() -> None:
    one, two = links()
    one.ping()
    carry(one, two)
    carry(two, one)
    assert (one.take_activity(), two.take_activity()) == (RECEIVED | PONG, RECEIVED)
    assert one.take_activity() == 0


@pytest.mark.parametrize(("channel", "flag"), [(Channel.RAFT, 0), (Channel.ACKS, IN_USE)])
def test_messages_other_than_raft_mark_both_ends_as_in_use(channel: Channel, flag: int) -> None:
    one, two = links()
    one.take_activity()
    send(one, (channel, b"x"))
    carry(one, two)
    assert (one.take_activity(), two.take_activity()) == (flag, RECEIVED | flag)


def test_link_is_in_use_until_its_request_has_a_response() -> None:
    one, two = links()
    one.take_activity()
    request_id = one.request(Channel.TABLE, b"x")
    carry(one, two)
    assert [one.take_activity(), one.take_activity()] == [IN_USE, IN_USE]
    two.reply(request_id, b"")
    carry(two, one)
    assert one.take_activity() == RECEIVED
