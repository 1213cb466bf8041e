#!/usr/bin/env bash
# Runs what `make test` omits: the long scenarios, 2,000 simulated clusters and the short form of
# the fault matrix. Every part runs even if an earlier one fails.
set -euo pipefail
. "$(dirname "$0")/lib.sh"
scripts/setup.sh dev
scripts/minio.sh build >/dev/null || true

failed=()
say "long scenarios"
# The 24 nodes need all CPUs of a small machine, and make elections time out in other tests.
largest=tests/cluster/test_scaling.py::test_24_nodes_all_lead_accept_publishes_and_serve_reads
SPRAWL_TESTS=long parallel_pytest --deselect "$largest" || failed+=(scenarios)
"$VENV/bin/python" -m pytest "$largest" || failed+=(scaling)
SEEDS=${SEEDS:-2000} scripts/sim.sh || failed+=(simulation)
SPRAWL_FAULTS=short scripts/faults.sh || failed+=(faults)
[ ${#failed[@]} = 0 ] || die "test-long failed: ${failed[*]}"
say "test-long passed"
