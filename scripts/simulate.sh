#!/usr/bin/env bash
# Simulates whole nodes for SIMULATE_S seconds (600), or for SEEDS seeds, from seed FIRST (random).
# Stops at the first failure and shrinks it. T passes extra options.
set -euo pipefail
here=$(dirname "$0")
export SPRAWL_BUILD_PROFILE=${SPRAWL_BUILD_PROFILE:-checked}
"$here/setup.sh" dev
. "$here/lib.sh"
seconds=${SIMULATE_S:-${SEEDS:+inf}}
# shellcheck disable=SC2086 # T holds several options
exec "$VENV/bin/python" -m tests.simulation --seeds "${SEEDS:-1000000}" --seconds "${seconds:-600}" \
  ${FIRST:+--first "$FIRST"} --shrink 300 ${T:-}
