#!/usr/bin/env bash
# Generates code and docs/reference from the tables in the source. With --check, only lists outdated files.
set -euo pipefail
here=$(dirname "$0")
"$here/setup.sh" dev
. "$here/lib.sh"
scripts/javascript.sh build # client_reference reads the JavaScript client with its compiler
for script in native_limits client_settings reference client_reference; do # each imports what the earlier ones write
  "$VENV/bin/python" "scripts/$script.py" "$@"
done
