"""The encoding of replica position reports."""

import pytest

from sprawl.cluster.replication.messages import LogPosition, decode_positions, encode_positions


def test_position_report_round_trips() -> None:
    positions = [
        LogPosition(0, 1, 0, 0),
        LogPosition(4095, 2**32 - 1, 7, 2**64 - 1, may_have_lost=True),
    ]
    message = encode_positions(positions)
    assert message.hex(" ", 4).startswith("01040000 00000000 01000000")
    assert decode_positions(message) == positions


@pytest.mark.parametrize(
    ("message", "wrong"),
    [
        (b"\x02\x04\0\0", "header is 02040000"),
        (encode_positions([LogPosition(0, 1, 1, 1)])[:-1], "23 bytes"),
        (encode_positions([LogPosition(4096, 1, 1, 1)]), "slot 4096"),
        (b"\x01\x04\0\0" + b"\0\0\4\0" + bytes(20), "flags 4"),
    ],
)
def test_malformed_position_report_is_rejected(message: bytes, wrong: str) -> None:
    with pytest.raises(ValueError, match=wrong):
        decode_positions(message)
