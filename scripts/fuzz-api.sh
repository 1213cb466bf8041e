#!/usr/bin/env bash
# Fuzzes a node with FUZZ_EXAMPLES (500) requests per OpenAPI operation and phase. Fails on a server
# error or an undocumented response. Set FUZZ_SEED to the printed seed to repeat a run.
set -euo pipefail
here=$(dirname "$0")
"$here/setup.sh" dev
. "$here/lib.sh"
export SPRAWL_FUZZ_EXAMPLES=${FUZZ_EXAMPLES:-500} SPRAWL_FUZZ_SEED=${FUZZ_SEED:-$RANDOM} SPRAWL_FUZZ_S=${FUZZ_S:-3600}
say "seed $SPRAWL_FUZZ_SEED, $SPRAWL_FUZZ_EXAMPLES examples of each operation"
exec "$VENV/bin/python" -m pytest tests/contract/outside/test_schemathesis.py "$@"
