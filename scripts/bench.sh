#!/usr/bin/env bash
# Benchmarks Sprawl against other systems.
#   scripts/bench.sh run ROW --rounds 3 --seconds 2
#   scripts/bench.sh list
#   scripts/bench.sh micro    microbenchmarks only
set -euo pipefail
here=$(dirname "$0")
"$here/setup.sh" dev
. "$here/lib.sh"
if [ "${1:-}" = micro ]; then
  (cd native && cargo bench --locked --package sprawl-core)
  exec "$VENV/bin/python" -m bench.micro.boundary
fi
[ $# -gt 0 ] || set -- run
exec "$VENV/bin/python" -m bench.peers "$@"
