#!/usr/bin/env bash
# Benchmarks Sprawl against other systems.
#   scripts/bench.sh [ROW...] [OPTION...]  sustained load; --help lists the rows and options
#   scripts/bench.sh burst run [ROW...]    two-second bursts; `burst list` lists the rows
#   scripts/bench.sh micro                 microbenchmarks
set -euo pipefail
here=$(dirname "$0")
# Published figures are those of the wheels.
export SPRAWL_BUILD_PROFILE=${SPRAWL_BUILD_PROFILE:-release}
"$here/setup.sh" dev
. "$here/lib.sh"
if [ "${1:-}" = micro ]; then
  (cd native && cargo bench --locked --package sprawl-core)
  exec "$VENV/bin/python" -m bench.micro.boundary
fi
if [ "${1:-}" = burst ]; then
  exec "$VENV/bin/python" -m bench.peers "${@:2}"
fi
exec "$VENV/bin/python" -m bench.sustained "$@"
