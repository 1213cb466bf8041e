"""The handshake requires a cluster secret and resists replay."""

from contextlib import suppress
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sprawl.cluster.links import handshake
from sprawl.cluster.links.handshake import (
    PURPOSE,
    TAG_BYTES,
    Acceptor,
    Dialer,
    decode_rejection,
    take_greeting,
)
from sprawl.cluster.links.hello import (
    HEAD,
    MAGIC,
    REASONS,
    Greeting,
    Hello,
    Identity,
    Rejection,
    common_version,
    encode_rejection,
)
from sprawl.errors import LinkBroken, LinkRefused
from sprawl.limits import LINK_GREETING_BYTES_MAX
from sprawl.security import KeyRing
from tests.unit.cluster.links.in_memory import KEYS, ONE, TWO, body, key_material

OLD, NEW = b"old", b"new"
names = st.text(st.characters(categories=["L", "N"]), min_size=1, max_size=15)


def reason(caught: pytest.ExceptionInfo[LinkRefused]) -> object:
    return caught.value.members["reason"]


def test_both_sides_exchange_identities_and_agree_on_keys() -> None:
    dialer = Dialer(ONE, KEYS, key_material(1))
    acceptor = Acceptor(KEYS, body(dialer.dial()))
    peer, ours, proof = dialer.accepted(body(acceptor.accept(TWO, key_material(2))))
    theirs = acceptor.proved(body(proof))
    assert (acceptor.peer.identity, peer.identity) == (ONE, TWO)
    assert (ours.sealing, ours.opening) == (theirs.opening, theirs.sealing)
    assert ours.sealing != ours.opening


@pytest.mark.parametrize(
    ("dialing", "accepting"), [([OLD, NEW], [OLD]), ([NEW, OLD], [OLD, NEW]), ([NEW], [NEW, OLD])]
)
def test_handshake_succeeds_during_secret_rotation(
    dialing: list[bytes], accepting: list[bytes]
) -> None:
    dialer = Dialer(ONE, KeyRing(dialing).derive(PURPOSE), key_material(1))
    acceptor = Acceptor(KeyRing(accepting).derive(PURPOSE), body(dialer.dial()))
    _, _, proof = dialer.accepted(body(acceptor.accept(TWO, key_material(2))))
    acceptor.proved(body(proof))


def test_dialer_with_a_wrong_secret_is_rejected_at_its_first_message() -> None:
    dialer = Dialer(ONE, KeyRing([b"guess"]).derive(PURPOSE), key_material(1))
    with pytest.raises(LinkRefused) as caught:
        Acceptor(KEYS, body(dialer.dial()))
    assert reason(caught) == "wrong_secret"


def test_acceptor_with_a_wrong_secret_is_rejected() -> None:
    dialer = Dialer(ONE, KEYS, key_material(1))
    guess = KeyRing([b"guess"]).derive(PURPOSE)
    false = Acceptor(guess, body(Dialer(ONE, guess, key_material(1)).dial()))
    with pytest.raises(LinkRefused) as caught:
        dialer.accepted(body(false.accept(TWO, key_material(2))))
    assert reason(caught) == "wrong_secret"


def test_replayed_handshake_is_rejected() -> None:
    dialer = Dialer(ONE, KEYS, key_material(1))
    recorded = dialer.dial()
    first = Acceptor(KEYS, body(recorded))
    _, _, proof = dialer.accepted(body(first.accept(TWO, key_material(2))))
    first.proved(body(proof))
    again = Acceptor(KEYS, body(recorded))
    again.accept(TWO, key_material(3))
    with pytest.raises(LinkRefused):
        again.proved(body(proof))


def test_replayed_accept_is_rejected() -> None:
    acceptor = Acceptor(KEYS, body(Dialer(ONE, KEYS, key_material(1)).dial()))
    recorded = acceptor.accept(TWO, key_material(2))
    with pytest.raises(LinkRefused):
        Dialer(ONE, KEYS, key_material(3)).accepted(body(recorded))


def test_reflected_hello_is_rejected() -> None:
    dialer = Dialer(ONE, KEYS, key_material(1))
    with pytest.raises(LinkRefused):
        dialer.accepted(body(dialer.dial()))


def test_proof_before_accept_is_rejected() -> None:
    acceptor = Acceptor(KEYS, body(Dialer(ONE, KEYS, key_material(1)).dial()))
    with pytest.raises(LinkRefused):
        acceptor.proved(bytes(TAG_BYTES))


def test_any_flipped_bit_in_a_hello_is_rejected() -> None:
    payload = body(Dialer(ONE, KEYS, key_material(1)).dial())
    for bit in range(len(payload) * 8):
        flipped = bytearray(payload)
        flipped[bit // 8] ^= 1 << bit % 8
        with pytest.raises(LinkRefused):
            Acceptor(KEYS, bytes(flipped))


def test_low_order_public_key_is_rejected() -> None:
    hello = Hello(ONE, bytes(32), bytes(32)).encode()
    false = hello + handshake._hmac_tag(KEYS[0], Greeting.DIAL, hello)
    with pytest.raises(LinkBroken):
        Acceptor(KEYS, false).accept(TWO, key_material(2))


@pytest.mark.parametrize("versions", [(1, 2), (7, 9)])
def test_peer_without_a_common_version_is_rejected(versions: tuple[int, int]) -> None:
    hello = replace(Hello(ONE, bytes(32), b"\x09" * 32), versions=versions).encode()
    later = Acceptor(KEYS, hello + handshake._hmac_tag(KEYS[0], Greeting.DIAL, hello))
    with pytest.raises(LinkRefused) as caught:
        later.accept(TWO, key_material(2))
    assert reason(caught) == "no_common_version"


@pytest.mark.parametrize(
    ("one", "other", "common"),
    [((1, 1), (1, 1), 1), ((1, 3), (2, 5), 3), ((1, 2), (3, 4), 0), ((3, 4), (1, 2), 0)],
)
def test_highest_common_version_is_chosen(
    one: tuple[int, int], other: tuple[int, int], common: int
) -> None:
    assert common_version(one, other) == common


@given(names, names, names, st.integers(0, 2**64 - 1), st.integers(0, 65_535), st.binary())
def test_hello_round_trips_and_ignores_trailing_bytes(
    node_id: str, host: str, cluster: str, boot: int, port: int, later: bytes
) -> None:
    hello = Hello(
        Identity(node_id, boot, (host, port), cluster), b"n" * 32, b"p" * 32, is_one_shot=True
    )
    assert Hello.decode(hello.encode() + later) == hello


def test_hello_of_an_earlier_release_has_no_base_level() -> None:
    hello = Hello(ONE, bytes(32), bytes(32))
    assert Hello.decode(hello.encode()[:-1]) == replace(hello, base_level=0)


@given(st.binary(max_size=400))
def test_random_bytes_decode_as_a_hello_or_raise_link_broken(data: bytes) -> None:
    with suppress(LinkBroken):
        Hello.decode(data)


@given(st.binary(max_size=300), st.booleans())
def test_random_handshake_bytes_are_rejected_or_incomplete(data: bytes, is_ours: bool) -> None:
    received = bytearray(MAGIC + data if is_ours else data)
    try:
        taken = take_greeting(received)
    except LinkBroken:
        return
    assert taken is not None or len(received) < HEAD.size + LINK_GREETING_BYTES_MAX


def test_oversized_handshake_message_is_rejected_from_its_header() -> None:
    head = HEAD.pack(MAGIC, Greeting.DIAL, 0, LINK_GREETING_BYTES_MAX + 1)
    with pytest.raises(LinkBroken):
        take_greeting(bytearray(head))


@pytest.mark.parametrize("why", Rejection)
def test_each_rejection_has_the_same_text_on_both_sides(why: Rejection) -> None:
    error = decode_rejection(body(encode_rejection(why)))
    assert error.detail == REASONS[why]
    assert error.members["reason"] == why.name.lower()


def test_unknown_rejection_code_raises_link_broken() -> None:
    with pytest.raises(LinkBroken):
        decode_rejection(b"\xff")
