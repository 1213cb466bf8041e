#!/usr/bin/env bash
# Whole clusters in one process on a virtual clock, SEEDS of them (20,000) from the seed FIRST on (a new one), for SIM_S seconds at
# most, and a twentieth as many of seven nodes; then 200 have to run 90 % of the lines of the cores, and each planted defect has to be found. RESULTS=perf/results writes the
# figures; T passes options on.
set -euo pipefail
here=$(dirname "$0")
"$here/setup.sh" dev
. "$here/lib.sh"
first=${FIRST:-$((RANDOM * 32768 + RANDOM))}
say "simulation from seed $first on"
# shellcheck disable=SC2086 # T holds several options
"$VENV/bin/python" -m tests.sim --first "$first" --seeds "${SEEDS:-20000}" --seconds "${SIM_S:-1e9}" \
  ${RESULTS:+--results "$RESULTS"} ${T:-}
say "clusters of seven, in which some that lead have no vote"
"$VENV/bin/python" -m tests.sim --first "$first" --seeds $((${SEEDS:-20000} / 20 + 1)) --seconds "${SIM_S:-1e9}" --nodes 7 \
  ${RESULTS:+--results "$RESULTS"}
say "lines of the cores"
"$VENV/bin/python" -m tests.sim --first "$first" --seeds 200 --lines ${RESULTS:+--results "$RESULTS"}
say "planted defects"
exec "$VENV/bin/python" -m tests.sim --bugs ${RESULTS:+--results "$RESULTS"}
