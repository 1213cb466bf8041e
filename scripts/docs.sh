#!/usr/bin/env bash
# Generates docs/reference from the source. With --check, only lists outdated pages.
set -euo pipefail
here=$(dirname "$0")
"$here/setup.sh" dev
. "$here/lib.sh"
"$VENV/bin/python" scripts/reference.py "$@"
