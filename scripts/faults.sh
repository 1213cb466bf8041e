#!/usr/bin/env bash
# Breaks nodes in every way of the fault matrix that this machine can do, in the long form: hours. SPRAWL_FAULTS=short
# or test for the forms of CI and of `make test`; T='-m "fault and K1"' for one row; SPRAWL_FAULTS_SEED repeats a run.
# With a shorter form, ROWS=gate leaves out the rows that the matrix has for nights and weeks alone.
# The histories and logs of what failed stay in build/faults.
set -euo pipefail
here=$(dirname "$0")
"$here/setup.sh" dev
. "$here/lib.sh"
export SPRAWL_FAULTS=${SPRAWL_FAULTS:-long}
say "faults ($SPRAWL_FAULTS)"
mkdir -p build/faults

faults() { # NAME OPTIONS...
  local name=$1
  shift
  "$VENV/bin/python" -m pytest --basetemp="build/faults/$name" -o tmp_path_retention_policy=failed "$@"
}

if [ -n "${T:-}" ] || [ "$SPRAWL_FAULTS" = long ]; then
  eval "options=(${T:--m fault})"
  # shellcheck disable=SC2154 # options is set by eval, so that T may hold quotes
  faults all tests/faults "${options[@]}"
  exit
fi

case ${ROWS:=all} in
all) marked=fault ;;
gate) marked="fault and (K1 or K2 or P1 or P5 or P6 or D1 or B2 or N1 or N5 or M1 or M2)" ;;
*) die "ROWS is all or gate, not $ROWS" ;;
esac

# Four runs that take about as long as each other.
run_tests() { faults "$@" -m "$marked"; }
status=0
began=$SECONDS
beside build/faults/files.log tests/faults/test_{damage,compaction}.py
beside build/faults/three.log tests/faults/test_{cluster,network}.py
beside build/faults/five.log tests/faults/test_{five_nodes,lost_disks,replicated_cloud,replicated_queues,versions,crashes}.py
and_the_rest build/faults/others.log tests/faults || status=$?
"$VENV/bin/python" -m tests.faults.gate "$ROWS" "$((SECONDS - began))" "$status"
exit "$status"
