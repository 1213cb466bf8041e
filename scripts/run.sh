#!/usr/bin/env bash
# Builds and runs a node. Options are passed to `sprawl`: scripts/run.sh -httpPort=8090
set -euo pipefail
here=$(dirname "$0")
"$here/setup.sh" run
. "$here/lib.sh"

say "starting a node; Ctrl-C stops it"
exec "$VENV/bin/sprawl" "$@"
