#!/usr/bin/env bash
# Builds the sdists of the node and the client, and a wheel from each. Checks the wheels' contents,
# and smoke-tests the node in a fresh environment.
set -euo pipefail
here=$(dirname "$0")
"$here/setup.sh" dev
. "$here/lib.sh"

say "sdist, and the wheel from it"
rm -rf dist
"$VENV/bin/python" -m build --outdir dist .
wheel=$(realpath dist/*.whl)
say "checking the contents of $(basename "$wheel")"
"$VENV/bin/python" scripts/wheel_contents.py "$wheel"

say "client sdist and wheel"
"$VENV/bin/python" -m build --outdir dist clients/python
"$VENV/bin/python" scripts/wheel_contents.py dist/sprawl_client-*.whl

locks=$PWD/requirements/run.lock
prober=$PWD/scripts/smoke.sh
python=$PWD/$VENV/bin/python
empty=$(mktemp -d)
trap 'rm -rf "$empty"' EXIT
cd "$empty"
say "fresh environment in $empty"
"$python" -m venv env
env/bin/python -m pip install --quiet --disable-pip-version-check --require-hashes -r "$locks"
env/bin/python -m pip install --quiet --disable-pip-version-check --no-deps "$wheel"
mkdir work
cd work
"$prober" "$empty/env/bin"
say "installed size: $(du -sm "$empty/env/lib" | cut -f1) MB with its environment's pip"
ls -l "$(dirname "$locks")/../dist"
