"""The native link sends the same bytes as its reference model, and accepts the same input."""

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sprawl.cluster.links.handshake import Keys
from sprawl.errors import LinkBroken
from sprawl.limits import LINK_PART_BYTES, LINK_RECORD_BYTES_MAX
from sprawl.rpc.channels import CHANNELS_END, Channel
from tests.models.link import Link
from tests.models.link_frames import HEAD, Kind
from tests.models.link_records import Sealer
from tests.support.fakes.native_link import NativeLink
from tests.unit.cluster.links.in_memory import written

KEYS = Keys(b"a" * 32, b"b" * 32)
PEER_KEYS = Keys(KEYS.opening, KEYS.sealing)
NOISE = Random(1).randbytes(1_200_000)
SIZES = (0, 1, 100, 2_047, 2_048, 40_000, *range(LINK_PART_BYTES - 17, LINK_PART_BYTES + 2))
LARGE_SIZES = (2 * LINK_PART_BYTES, 2 * LINK_PART_BYTES + 1, len(NOISE))


def state(link):
    return link.unsent_bytes, [link.credit(channel) for channel in Channel]


class Twins:
    """One end of a link in both implementations. Each call must have the same result in both."""

    def __init__(self, keys):
        self.links = [kind(keys, key_records_max=5) for kind in (Link, NativeLink)]
        self.in_flight = b""
        self.requests = []

    def call(self, operation):
        """Return the common result, or the common protocol error as text."""
        results = []
        for link in self.links:
            try:
                results.append((operation(link), state(link)))
            except LinkBroken as error:
                results.append((error.detail, None))
        assert results[0] == results[1]
        return results[0][0]


def step(rng, one, other):
    """Apply a random operation to ``one``."""
    channel = rng.choice((Channel.ACKS, Channel.TABLE, rng.choice(list(Channel))))
    body = NOISE[: rng.choice(LARGE_SIZES if rng.random() < 0.3 else SIZES)]
    flag = rng.random() < 0.5
    match rng.randrange(9):
        case 0 | 1:
            one.call(lambda link: link.send(channel, body))
        case 2:
            one.call(lambda link: link.request(channel, body))
        case 3 if one.requests:
            request_id = one.requests.pop(rng.randrange(len(one.requests)))
            one.call(
                lambda link: link.reply(request_id, body, Kind.FAILURE if flag else Kind.REPLY)
            )
        case 4:
            one.call(lambda link: link.take_activity())
        case 5:
            one.call(lambda link: link.ping())
        case 6:
            model, native = one.links
            data = native.native.take(rng.choice((0, 1, 200_000, 1 << 30)))
            expected = b""
            while len(expected) < len(data):
                expected += model.take(allow_bulk=model._bulk.bytes > native.unsent_bytes)
            assert (data, state(native)) == (expected, state(model))
            other.in_flight += data
        case _:
            length = len(one.in_flight) if flag else rng.randint(0, len(one.in_flight))
            data, one.in_flight = one.in_flight[:length], one.in_flight[length:]
            frames = one.call(lambda link: link.receive(data))
            one.requests += [frame.id for frame in frames if frame.kind == Kind.REQUEST]


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(8))
def test_random_operations_give_the_same_bytes_and_frames(seed):
    rng, ends = Random(seed), [Twins(KEYS), Twins(PEER_KEYS)]
    for _ in range(400):
        step(rng, *rng.sample(ends, 2))


frames = st.tuples(
    st.integers(0, CHANNELS_END) | st.just(Channel.TABLE),
    st.integers(0, 9) | st.just(Kind.PART),
    st.sampled_from((0, 0, 1, 1 << 40, 2**64 - 1)),
    st.binary(max_size=20),
)


@given(st.lists(frames, min_size=1, max_size=12), st.data())
def test_arbitrary_frames_have_the_same_outcome(sent, data):
    twins, sealer = Twins(KEYS), Sealer(KEYS.opening, 5)
    for channel, kind, frame_id, body in sent:
        plain = HEAD.pack(len(body), channel, kind, 0, frame_id) + body
        if data.draw(st.integers(0, 9)) == 9:
            plain = plain[: data.draw(st.integers(1, len(plain)))]
        record = bytes(sealer.seal(plain))
        if isinstance(twins.call(lambda link, record=record: link.receive(record)), str):
            return
        twins.call(written)


@given(st.lists(st.binary(max_size=60), min_size=1, max_size=8), st.data())
def test_corrupt_stream_fails_with_the_same_error(bodies, data):
    twins, peer = Twins(KEYS), Link(PEER_KEYS, key_records_max=5)
    peer.receive(twins.call(written))
    stream = bytearray()
    for body in bodies:
        peer.send(Channel.FORWARD, body)
        stream += written(peer)
    at = data.draw(st.integers(0, len(stream) - 1))
    stream[at] ^= data.draw(st.integers(1, 255))
    twins.call(lambda link: link.receive(bytes(stream[:at])))
    # An increased length is detected only once that many bytes have arrived.
    rest = bytes(stream[at:]) + bytes(LINK_RECORD_BYTES_MAX + 16)
    assert isinstance(twins.call(lambda link: link.receive(rest)), str)
