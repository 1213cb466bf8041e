#!/usr/bin/env bash
# Builds Sprawl and runs the demo cluster.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
"$here/setup.sh" run
. "$here/lib.sh"

exec "$VENV/bin/python" "$here/demo.py"
