"""The message in which replicas say how they stand."""

import pytest

from sprawl.cluster.replication import Stand, decode_stands, encode_stands


def test_stands_come_back() -> None:
    stands = [Stand(0, 1, 0, 0), Stand(4095, 2**32 - 1, 7, 2**64 - 1, is_doubtful=True)]
    message = encode_stands(stands)
    assert message.hex(" ", 4).startswith("01040000 00000000 01000000")
    assert decode_stands(message) == stands


@pytest.mark.parametrize(
    ("message", "wrong"),
    [
        (b"\x02\x04\0\0", "begin with 02040000"),
        (encode_stands([Stand(0, 1, 1, 1)])[:-1], "23 bytes"),
        (encode_stands([Stand(4096, 1, 1, 1)]), "slot 4096"),
        (b"\x01\x04\0\0" + b"\0\0\2\0" + bytes(20), "flags 2"),
    ],
)
def test_what_is_not_whole_is_refused(message: bytes, wrong: str) -> None:
    with pytest.raises(ValueError, match=wrong):
        decode_stands(message)
