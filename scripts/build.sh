#!/usr/bin/env bash
# Installs the development tools, and compiles everything that `make test` runs.
# With SPRAWL_BUILD_PROFILE, it compiles only the extensions, in that profile.
set -euo pipefail
. "$(dirname "$0")/lib.sh"

scripts/setup.sh dev
[ -z "${SPRAWL_BUILD_PROFILE:-}" ] || exit 0
build_test_programs
say "compiling the Rust tests"
cd native
"${RUST_TESTS[@]}" --no-run --quiet
