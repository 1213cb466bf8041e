"""The message in which replicas say how they stand."""

import pytest

from sprawl.cluster.replication import LogPosition, decode_positions, encode_positions


def test_stands_come_back() -> None:
    stands = [
        LogPosition(0, 1, 0, 0),
        LogPosition(4095, 2**32 - 1, 7, 2**64 - 1, may_have_lost=True),
    ]
    message = encode_positions(stands)
    assert message.hex(" ", 4).startswith("01040000 00000000 01000000")
    assert decode_positions(message) == stands


@pytest.mark.parametrize(
    ("message", "wrong"),
    [
        (b"\x02\x04\0\0", "header is 02040000"),
        (encode_positions([LogPosition(0, 1, 1, 1)])[:-1], "23 bytes"),
        (encode_positions([LogPosition(4096, 1, 1, 1)]), "slot 4096"),
        (b"\x01\x04\0\0" + b"\0\0\2\0" + bytes(20), "flags 2"),
    ],
)
def test_what_is_not_whole_is_refused(message: bytes, wrong: str) -> None:
    with pytest.raises(ValueError, match=wrong):
        decode_positions(message)
