#!/usr/bin/env bash
# Sets everything up, then runs the Rust tests and the Python tests. T='-k name' passes options on to pytest alone.
#
# What this machine lacks is named in one block at the end, "not run, because …"; with SPRAWL_REQUIRE=all (or a comma
# list of names) a missing thing fails its tests instead. That block also names the long scenarios, which are left out since
# they would take this beyond a quarter of an hour on two cores; SPRAWL_TESTS=all runs them, too.
set -euo pipefail
here=$(dirname "$0")
. "$here/lib.sh"

if [ -n "${T:-}" ]; then
  scripts/setup.sh dev
  say "pytest"
  # shellcheck disable=SC2086 # T holds several options
  exec "$VENV/bin/python" -m pytest $T
fi

export SPRAWL_TESTS=${SPRAWL_TESTS:-short}
[[ $SPRAWL_TESTS == short || $SPRAWL_TESTS == all ]] || die "SPRAWL_TESTS is short or all, not $SPRAWL_TESTS"

# The Rust tests need nothing of the set-up, whose longest step uses one core: they take what it leaves.
require_compiler
require_rust
mkdir -p build
# Not incremental: that makes a first build longer, and a later one runs beside pytest.
# In a process group of their own, so that compilers and test programs end with cargo when this script ends before them.
set -m
(cd native && CARGO_INCREMENTAL=0 exec nice -n 15 cargo test --locked --package sprawl-core) </dev/null >build/tests-rust.log 2>&1 &
rust=$!
set +m
end_rust() {
  if jobs -pr | grep -x "$rust" >/dev/null; then
    kill -- "-$rust" 2>/dev/null || true
    wait "$rust" 2>/dev/null || true
  fi
}
trap end_rust EXIT
scripts/setup.sh dev
# The first time this may take minutes; what is lacking the block at the end says.
scripts/minio.sh build >/dev/null || true

run_tests() { shift && "$VENV/bin/python" -m pytest "$@"; }
say "cargo test and pytest, in runs that take about as long as each other; one is shown as it goes, the others after it"
runs+=("$rust") logs+=(build/tests-rust.log)
beside build/tests-unit.log tests/unit/cli* tests/unit/[d-o]* tests/unit/[q-z]*
beside build/tests-sim.log tests/sim tests/cluster/test_[a-m]*.py tests/contract/test_[a-b]*.py \
  tests/contract/test_s[pt]*.py tests/unit/p* tests/unit/cluster/g*
beside build/tests-cluster.log tests/cluster/test_[n-z]*.py tests/contract/test_tier*.py tests/unit/cluster/[a-fh-z]*
and_the_rest build/tests-others.log tests
