#!/usr/bin/env bash
# Runs what `make test` omits: the long scenarios, 2,000 simulated clusters and the short form of
# the fault matrix. Every part runs even if an earlier one fails.
set -euo pipefail
. "$(dirname "$0")/lib.sh"
scripts/setup.sh dev
scripts/minio.sh build >/dev/null || true

failed=()
say "long scenarios"
SPRAWL_TESTS=long parallel_pytest || failed+=(scenarios)
SEEDS=${SEEDS:-2000} scripts/sim.sh || failed+=(simulation)
SPRAWL_FAULTS=short scripts/faults.sh || failed+=(faults)
[ ${#failed[@]} = 0 ] || die "test-long failed: ${failed[*]}"
say "test-long passed"
