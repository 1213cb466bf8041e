#!/usr/bin/env bash
# Sets up the environment, then runs the Rust tests and the Python tests side by side.
# T='tests/unit -k ring' runs only pytest, with these options. tests/tiers.py describes
# SPRAWL_TESTS, and tests/conftest.py describes SPRAWL_REQUIRE.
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
# An eighth of proptest's default.
[ "$SPRAWL_TESTS" != short ] || export PROPTEST_CASES=${PROPTEST_CASES:-32}

# The Rust tests do not need the Python environment, so they start first, at low priority.
# They get their own process group so that the exit trap also ends cargo's children.
require_compiler
require_rust
mkdir -p build
set -m
(cd native && exec nice -n 5 "${RUST_TESTS[@]}") </dev/null >build/tests-rust.log 2>&1 &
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
build_test_programs

status=0
say "pytest ($SPRAWL_TESTS)"
parallel_pytest || status=$?
say "cargo test"
if wait "$rust"; then
  grep '^test result' build/tests-rust.log
else
  status=$?
  cat build/tests-rust.log
fi
exit "$status"
