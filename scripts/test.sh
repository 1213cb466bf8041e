#!/usr/bin/env bash
# Sets everything up, then runs the Rust tests and the Python tests. T='-k name' passes options on to pytest alone.
#
# What this machine lacks is named in one block at the end, "not run, because …"; with SPRAWL_REQUIRE=all (or a comma
# list of names) a missing thing fails its tests instead.
set -euo pipefail
here=$(dirname "$0")
"$here/setup.sh" dev
. "$here/lib.sh"

if [ -n "${T:-}" ]; then
  say "pytest"
  # shellcheck disable=SC2086 # T holds several options
  exec "$VENV/bin/python" -m pytest $T
fi

# The first time this takes minutes, most of them beside the Rust tests; what is lacking the block at the end says.
scripts/minio.sh build >/dev/null &
minio=$!
say "cargo test"
(cd native && cargo test --locked --package sprawl-core)
wait "$minio" || true

# Three runs beside each other, each about as long as the next: tests of whole nodes wait for processes most of the time.
say "pytest (tests/contract; tests/unit, tests/sim and the others beside it, shown after it)"
mkdir -p build && rm -f build/tests-*.log
status=0
slow=(tests/cluster/test_{cloud_replicas,compose,old_disk}.py)
"$VENV/bin/python" -m pytest tests/unit tests/sim "${slow[@]}" >build/tests-unit.log 2>&1 &
unit=$!
"$VENV/bin/python" -m pytest --ignore=tests/unit --ignore=tests/sim --ignore=tests/contract "${slow[@]/#/--ignore=}" \
  >build/tests-others.log 2>&1 &
others=$!
"$VENV/bin/python" -m pytest tests/contract 2>&1 | tee build/tests-contract.log || status=$?
wait "$unit" || status=$?
wait "$others" || status=$?
cat build/tests-unit.log build/tests-others.log
say_lacking build/tests-*.log
exit "$status"
