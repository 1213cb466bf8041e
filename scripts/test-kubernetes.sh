#!/usr/bin/env bash
# Installs a Kubernetes control plane and tests the operator and its chart against it. Needs Linux
# and micromamba. T='-k smoke' passes options to pytest.
set -euo pipefail
. "$(dirname "$0")/lib.sh"

scripts/kubernetes.sh install >/dev/null
scripts/setup.sh dev
scripts/minio.sh build >/dev/null || true
# shellcheck disable=SC2086 # T holds several options
SPRAWL_TESTS=all SPRAWL_REQUIRE=all exec "$VENV/bin/python" -m pytest tests/kubernetes ${T:-}
