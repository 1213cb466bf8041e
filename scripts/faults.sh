#!/usr/bin/env bash
# Breaks nodes in every way of the fault matrix that this machine can do, in the long form: hours. SPRAWL_FAULTS=short
# or test for the forms of CI and of `make test`; T='-m "fault and K1"' for one row; SPRAWL_FAULTS_SEED repeats a run.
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

# Three runs beside each other, each about as long as the next: tests of whole nodes wait for processes most of the time.
files=(tests/faults/test_{damage,compaction,crashes}.py)
clusters=(tests/faults/test_{cluster,five_nodes,network}.py)
status=0
began=$SECONDS
faults files -m fault "${files[@]}" >build/faults/files.log 2>&1 &
first=$!
faults clusters -m fault "${clusters[@]}" >build/faults/clusters.log 2>&1 &
second=$!
faults others -m fault tests/faults "${files[@]/#/--ignore=}" "${clusters[@]/#/--ignore=}" 2>&1 |
  tee build/faults/others.log || status=$?
wait "$first" || status=$?
wait "$second" || status=$?
cat build/faults/files.log build/faults/clusters.log
say_lacking build/faults/*.log
"$VENV/bin/python" -m tests.faults.gate "$((SECONDS - began))" "$status"
exit "$status"
