"""Size checks of ``sprawlctl pub --dry-run``."""

import json
import socket

import pytest

from sprawl.limits import KEY_BYTES_MAX
from tests.support.programs.in_process_ctl import sprawlctl

__all__ = ["sprawlctl"]  # fixtures

pytestmark = pytest.mark.medium

KEY = "k" * KEY_BYTES_MAX
MANY_HEADERS = json.dumps({"payload": "a", "headers": {f"h{n}": "v" for n in range(10_000)}})


@pytest.mark.parametrize(
    ("options", "text", "reason"),
    [
        ("--csv --key-field=id", f"id,note\n{KEY},a\n{KEY}k,b\n", "key of 4097"),
        ("--lines --key-field=id", f'{{"id":"{KEY}"}}\n{{"id":"{KEY}k"}}\n', "key of 4097"),
        ("--ndjson", f'{{"payload":"a"}}\n{MANY_HEADERS}\n', "at most 10000"),
    ],
    ids=["csv", "lines", "ndjson"],
)
def test_oversize_keys_and_headers_are_reported(sprawlctl, options, text, reason):
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{unused.getsockname()[1]}"
        done = sprawlctl("-n", url, "pub", "t", "--dry-run", *options.split(), stdin=text.encode())
    assert done.status == 1
    assert reason in done.err
    assert done.err.endswith(" 1 message to t, skipped 1\n")
