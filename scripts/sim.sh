#!/usr/bin/env bash
# Simulates SEEDS (20,000) clusters on a virtual clock, from seed FIRST (random), for at most SIM_S
# seconds, then a twentieth as many seven-node clusters. Also checks that 200 seeds cover 90% of the
# state machines' lines and that every injected bug is detected. RESULTS=DIRECTORY saves the
# results; T passes extra options.
set -euo pipefail
here=$(dirname "$0")
export SPRAWL_BUILD_PROFILE=${SPRAWL_BUILD_PROFILE:-checked}
"$here/setup.sh" dev
. "$here/lib.sh"
first=${FIRST:-$((RANDOM * 32768 + RANDOM))}
say "simulation from seed $first on"
# shellcheck disable=SC2086 # T holds several options
"$VENV/bin/python" -m tests.sim --first "$first" --seeds "${SEEDS:-20000}" --seconds "${SIM_S:-1e9}" \
  ${RESULTS:+--results "$RESULTS"} ${T:-}
say "seven-node clusters, including non-voting slot leaders"
"$VENV/bin/python" -m tests.sim --first "$first" --seeds $((${SEEDS:-20000} / 20 + 1)) --seconds "${SIM_S:-1e9}" --nodes 7 \
  ${RESULTS:+--results "$RESULTS"}
say "state machine line coverage"
"$VENV/bin/python" -m tests.sim --first "$first" --seeds 200 --lines ${RESULTS:+--results "$RESULTS"}
say "injected bugs"
exec "$VENV/bin/python" -m tests.sim --bugs ${RESULTS:+--results "$RESULTS"}
