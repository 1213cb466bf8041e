#!/usr/bin/env bash
# Runs the Autobahn WebSocket suite (all groups, or those given) against a node and writes
# build/results/autobahn-<date>.json. Needs Python 2.7. Groups 9, 12 and 13 take minutes.
set -euo pipefail
here=$(dirname "$0")
"$here/setup.sh" dev
. "$here/lib.sh"
PYTHONPATH=. exec "$VENV/bin/python" -m tests.contract.outside.autobahn.suite "$@"
