"""The overload benchmark's verifier looks up acknowledged messages and detects missing ones."""

from pathlib import Path

import pytest

from tests.support.api.tiers import Start
from tests.support.polling import until

ROOT = Path(__file__).resolve().parents[2]


@pytest.mark.long
def test_each_acknowledged_message_is_looked_up_by_receipt(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(str(ROOT))
    from bench.witness import witness

    node = start()
    with witness(node.port, "/v1/topics/t/messages") as seen:
        until(lambda: len(seen.batches) >= 3, "some are acknowledged")
    assert seen.lost() == 0
    first, second, *_ = seen.batches
    first[min(first)] = "another text"
    second[1 << 40] = second.pop(min(second))
    assert seen.lost() == 2
