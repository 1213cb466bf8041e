"""WebSocket conformance, checked with the Autobahn test suite."""

from pathlib import Path

import pytest

from tests.contract.outside.autobahn.suite import GATE_GROUPS, failed, run, table


@pytest.mark.needs("python2.7")
@pytest.mark.timeout(900)
@pytest.mark.long
def test_framing_text_close_and_fragmentation_cases_pass(tmp_path: Path) -> None:
    cases = run(GATE_GROUPS, tmp_path, timeout_s=800)
    assert set(table(cases)) == set(GATE_GROUPS)
    assert failed(cases) == []
