#!/usr/bin/env bash
# Runs the stream processing demo of examples/streams on nodes of its own.
#   scripts/stream-demo.sh         Quix Streams against one node
#   scripts/stream-demo.sh flink   Flink SQL against three nodes; needs JDK 25 and Maven 3.10
set -euo pipefail
. "$(dirname "$0")/lib.sh"

engine=${1:-quix}
[[ $engine =~ ^(quix|flink)$ ]] || die "usage: scripts/stream-demo.sh [quix|flink]"
scripts/setup.sh run
options=("$(mkdir -p build && mktemp -d "$PWD/build/stream-demo.XXXXXX")")
if [ "$engine" = flink ]; then
  jars=$(scripts/jars.sh install flink)
  options+=(--flink "$jars")
else
  say "installing requirements/streams.lock"
  "$VENV/bin/python" -m pip install --disable-pip-version-check --quiet --no-deps --require-hashes -r requirements/streams.lock
fi
exec "$VENV/bin/python" -u -m examples.streams.demo "${options[@]}"
