"""Datagram encryption, authentication and replay protection."""

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sprawl.cluster.gossip.messages import SEAL_BYTES, Ack, Broadcast, Datagram, PageRequest, Ping
from sprawl.cluster.gossip.seal import (
    Boot,
    Drop,
    Opener,
    Reason,
    Sealer,
    boot_of,
    check_header,
    encode_rejection,
)
from sprawl.limits import GOSSIP_DATAGRAM_BYTES_MAX, GOSSIP_REPLAY_WINDOW
from sprawl.security import KeyRing
from sprawl.system.clock import SECOND_NS

OLD, NEW = b"the old secret", b"the new secret"
PING = Datagram("n1", "c", Ping(1, "n2", 0))


BOOT = Boot(3, 1_000)


def sealer(*secrets: bytes, boot: Boot = BOOT) -> Sealer:
    return Sealer(KeyRing(secrets or (OLD,)), "n1", boot)


def test_datagram_is_accepted_once() -> None:
    opener = Opener(KeyRing([OLD]))
    data = sealer().seal(PING)
    assert boot_of(data) == Boot(3, 1_000)
    assert opener.open(data, 0) == PING
    assert opener.open(data, 0) is Drop.REPLAYED


def test_no_two_datagrams_are_the_same_bytes() -> None:
    one, again = sealer(), sealer(boot=Boot(3, 1_001))
    sealed = [one.seal(PING), one.seal(PING), again.seal(PING)]
    assert len({data[-30:] for data in sealed}) == 3


@pytest.mark.parametrize("secrets", [(), (b"another",), (OLD[:-1],)])
def test_wrong_secret_fails_authentication(secrets: tuple[bytes, ...]) -> None:
    assert Opener(KeyRing(secrets)).open(sealer().seal(PING), 0) is Drop.FORGED
    assert Opener(KeyRing([OLD])).open(
        Sealer(KeyRing(secrets), "n1", Boot(1, 1)).seal(PING), 0
    ) is (Drop.FORGED)


def test_secret_rotates_without_interruption() -> None:
    """Adjacent steps of a rotation can decrypt each other's datagrams."""
    steps = [(OLD,), (OLD, NEW), (NEW, OLD), (NEW,)]
    for one, next_one in pairwise(steps):
        for sent, heard in ((one, next_one), (next_one, one)):
            assert Opener(KeyRing(heard)).open(sealer(*sent).seal(PING), 0) == PING


def test_key_change_keeps_the_replay_window() -> None:
    sender, opener = sealer(OLD), Opener(KeyRing([OLD]))
    first = sender.seal(PING)
    assert opener.open(first, 0) == PING
    opener.set_keys(KeyRing([OLD, NEW]))
    sender.set_keys(KeyRing([NEW, OLD]))
    assert opener.open(sender.seal(PING), 0) == PING
    assert opener.open(first, 0) is Drop.REPLAYED


def test_late_datagram_is_accepted_only_within_the_replay_window() -> None:
    sender, opener = sealer(), Opener(KeyRing([OLD]))
    sealed = [sender.seal(PING) for _ in range(GOSSIP_REPLAY_WINDOW + 1)]
    assert opener.open(sealed[-1], 0) == PING
    assert opener.open(sealed[0], 0) is Drop.REPLAYED
    assert opener.open(sealed[1], 0) == PING
    assert opener.open(sealed[1], 0) is Drop.REPLAYED


@given(st.lists(st.integers(0, 39), max_size=120))
def test_each_sequence_number_is_accepted_once_in_any_order(order: list[int]) -> None:
    sender, opener = sealer(), Opener(KeyRing([OLD]))
    sealed = [sender.seal(PING) for _ in range(40)]
    taken = [number for number in order if opener.open(sealed[number], 0) == PING]
    assert taken == list(dict.fromkeys(order))


def test_datagram_from_an_older_boot_is_dropped() -> None:
    opener = Opener(KeyRing([OLD]))
    old = sealer(boot=Boot(3, 1_000))
    recorded = old.seal(PING)
    assert opener.open(sealer(boot=Boot(4, 2_000)).seal(PING), 0) == PING
    assert opener.open(recorded, 0) is Drop.STALE
    # A wrong clock, then a lost directory: either the counter or the time is higher.
    assert opener.open(sealer(boot=Boot(5, 500)).seal(PING), 0) == PING
    assert opener.open(sealer(boot=Boot(1, 3_000)).seal(PING), 0) == PING
    assert opener.open(recorded, 0) is Drop.STALE
    both = sealer(boot=Boot(2, 2_500))
    assert opener.open(both.seal(PING), 59 * SECOND_NS) is Drop.STALE
    assert opener.open(both.seal(PING), 60 * SECOND_NS) == PING


def test_copy_of_a_node_cannot_lock_out_the_connected_original() -> None:
    links = {"n1": 3}
    opener, real = Opener(KeyRing([OLD]), links.get), sealer()
    copy = sealer(boot=Boot(4, 2_000))
    assert opener.open(real.seal(PING), 0) == PING
    assert opener.open(copy.seal(PING), 0) is Drop.STALE
    assert opener.open(real.seal(PING), 0) == PING
    # The node restarted, and its old link closed.
    del links["n1"]
    assert opener.open(copy.seal(PING), 0) == PING


def test_forged_datagram_cannot_lock_out_a_sender() -> None:
    opener = Opener(KeyRing([OLD]))
    forged = sealer(NEW, boot=Boot(2**64 - 1, 2**64 - 1)).seal(PING)
    assert opener.open(forged, 0) is Drop.FORGED
    assert opener.open(sealer().seal(PING), 0) == PING


def test_page_request_is_padded_to_the_largest_response() -> None:
    request = Datagram("n1", "", PageRequest(""))
    data = sealer().seal(request)
    assert len(data) == GOSSIP_DATAGRAM_BYTES_MAX
    assert Opener(KeyRing([OLD])).open(data, 0) == request


@given(st.binary(max_size=GOSSIP_DATAGRAM_BYTES_MAX + 10), st.booleans())
def test_any_bytes_are_dropped_and_change_nothing(noise: bytes, is_headed: bool) -> None:
    sender, opener = sealer(), Opener(KeyRing([OLD]))
    assert opener.open(sender.seal(PING), 0) == PING
    data = b"SG\x01\x00" + noise if is_headed else noise
    assert isinstance(opener.open(data, 0), Drop)
    assert sender.decode_rejection(data) is None
    assert list(opener._senders) == [b"n1"]
    assert opener.open(sender.seal(PING), 0) == PING


@given(st.integers(0, 10_000), st.integers(1, 255))
def test_a_changed_byte_is_noticed(at: int, change: int) -> None:
    data = bytearray(sealer().seal(PING))
    data[at % len(data)] ^= change
    assert isinstance(Opener(KeyRing([OLD])).open(bytes(data), 0), Drop)


def test_header_check_reports_each_drop_reason() -> None:
    data = sealer().seal(PING)
    assert check_header(data) is None
    assert check_header(data.ljust(GOSSIP_DATAGRAM_BYTES_MAX + 1)) is Drop.OVERSIZED
    assert check_header(data[:2] + b"\x02" + data[3:]) is Drop.VERSION
    assert check_header(b"XX" + data[2:]) is Drop.MALFORMED
    assert check_header(data[:SEAL_BYTES]) is Drop.MALFORMED


def test_rejection_is_accepted_only_for_a_recent_datagram() -> None:
    sender = sealer()
    data = sender.seal(Datagram("n1", "", Ack(0)))
    response = encode_rejection(data, Reason.OTHER_SECRET)
    assert len(response) < len(data)
    assert sender.decode_rejection(response) is Reason.OTHER_SECRET
    assert sealer(boot=Boot(3, 1_001)).decode_rejection(response) is None
    assert sealer().decode_rejection(response) is None
    assert sender.decode_rejection(response[:-1] + b"\xff") is None
    for _ in range(GOSSIP_REPLAY_WINDOW):
        sender.seal(Datagram("n1", "", Broadcast()))
    assert sender.decode_rejection(response) is None


def test_copy_with_the_same_boot_counter_cannot_lock_out_the_original() -> None:
    opener = Opener(KeyRing([OLD]), linked_boot=lambda _: BOOT.counter)
    first, copy = sealer(), sealer(boot=Boot(BOOT.counter, BOOT.started_ns + 1))
    assert opener.open(first.seal(PING), 0) == PING
    assert opener.open(copy.seal(PING), 0) is Drop.STALE
    assert opener.open(first.seal(PING), 0) == PING
