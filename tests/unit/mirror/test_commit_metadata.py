"""The heap bytes that confluent-kafka appends to commit metadata never reach the target."""

from base64 import b64encode

import pytest

from sprawl.mirror.commit_metadata import trim_metadata


@pytest.mark.parametrize("time_ms", [-1, 1_800_000_000_000])
@pytest.mark.parametrize("keys", [[], [b"a"], [b"ab"], [b"abc"], [b"window", b"session"]])
def test_streams_metadata_is_recovered(time_ms, keys):
    data = b"\2" + time_ms.to_bytes(8, signed=True) + (len(keys).to_bytes(4) if keys else b"")
    text = b64encode(data + b"".join(len(key).to_bytes(4) + key + bytes(range(8)) for key in keys))
    for heap in (b"", b"U", b"^\x7f", b"\xff\xfe", b"=", b"AAAAAAAA", b"hunter2"):
        assert trim_metadata(text + heap) == text.decode()


def test_other_metadata_is_omitted():
    assert trim_metadata(b"member-1hunter2") is None
    assert trim_metadata(b"") == ""
