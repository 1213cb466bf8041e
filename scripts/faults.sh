#!/usr/bin/env bash
# Runs the fault matrix against real nodes. Logs and histories of failed tests stay in build/faults.
#
#   SPRAWL_FAULTS=long|short|test   how long each row runs: hours in total (default), minutes, seconds
#   ROWS=all|gate                   every row (default), or only the rows that CI runs
#   T='-m "fault and K1"'           pytest options, here to select one row
#   SPRAWL_FAULTS_SEED=N            repeat a run
set -euo pipefail
here=$(dirname "$0")
export SPRAWL_BUILD_PROFILE=${SPRAWL_BUILD_PROFILE:-checked}
"$here/setup.sh" dev
. "$here/lib.sh"
export SPRAWL_FAULTS=${SPRAWL_FAULTS:-long}
say "faults ($SPRAWL_FAULTS)"
mkdir -p build

case ${ROWS:=all} in
all) marked=fault ;;
gate) marked="fault and (K1 or K2 or P1 or P5 or P6 or D1 or N1 or N5 or M1 or M2)" ;;
*) die "ROWS must be all or gate, not $ROWS" ;;
esac
options=(tests/faults --basetemp=build/faults -o tmp_path_retention_policy=failed -m "$marked")
eval "options+=(${T:-})" # T may contain quotes

# The long form measures recovery times, so it runs one test at a time.
if [ -n "${T:-}" ] || [ "$SPRAWL_FAULTS" = long ]; then
  exec "$VENV/bin/python" -m pytest "${options[@]}"
fi
fault_pytest "${options[@]}"
