"""Valid and invalid requests that Schemathesis generates from the OpenAPI document.

The node may reject any request but must not fail internally. Status, media type, headers and schema
must match the document. ``scripts/fuzz-api.sh`` runs this for longer.
"""

import os
import subprocess
import sys
from pathlib import Path
from typing import Final

import httpx
import pytest

from tests.contract.outside.running_node import RunningNode
from tests.support.polling import until

EXAMPLES: Final = os.environ.get("SPRAWL_FUZZ_EXAMPLES", "10")
SEED: Final = os.environ.get("SPRAWL_FUZZ_SEED", "1")
SECONDS_MAX: Final = float(os.environ.get("SPRAWL_FUZZ_S", "900"))
CHECKS: Final = (
    "no_defect",
    "content_type_conformance",
    "status_code_conformance",
    "response_schema_conformance",
    "response_headers_conformance",
)
ROOT: Final = Path(__file__).parents[3]


@pytest.mark.needs("schemathesis")
@pytest.mark.timeout(SECONDS_MAX + 30)
@pytest.mark.long
def test_responses_match_the_openapi_document(node: RunningNode, tmp_path: Path) -> None:
    forecast = f"{node.url}/ai/predictions?resource=message_rate"
    # A new node has too few samples for a forecast and correctly returns 503.
    until(lambda: httpx.get(forecast, timeout=60).is_success, "a first forecast")
    run = subprocess.run(
        [
            *(Path(sys.executable).with_name("st"), "run", f"{node.url}/openapi.json"),
            *("--phases", "examples,coverage,fuzzing", "--checks", ",".join(CHECKS)),
            *("--max-examples", EXAMPLES, "--seed", SEED, "--mode", "all"),
            # Generation time depends on machine load.
            *("--suppress-health-check", "too_slow"),
            *("--request-timeout", "60", "--workers", "1", "--no-color", "--continue-on-failure"),
        ],
        cwd=tmp_path,
        env=os.environ
        | {
            "PYTHONPATH": str(ROOT),
            "SCHEMATHESIS_HOOKS": "tests.contract.outside.schemathesis_hooks",
        },
        capture_output=True,
        text=True,
        timeout=SECONDS_MAX,
        check=False,
    )
    assert run.returncode == 0, run.stdout[-20_000:] + run.stderr[-2_000:]
    assert node.get("/health")["status"] in ("ok", "warning")
