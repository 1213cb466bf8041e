#!/usr/bin/env bash
# Checks the latest results against perf/budgets.toml. Fails on a missed or unmeasured budget.
# Options are passed to perf/compare.py.
set -euo pipefail
here=$(dirname "$0")
"$here/setup.sh" dev
. "$here/lib.sh"
exec "$VENV/bin/python" perf/compare.py "$@"
