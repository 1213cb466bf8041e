#!/usr/bin/env bash
# Regenerates requirements/*.lock from pyproject.toml, with hashes, for CPython 3.11+ on Linux and
# macOS. Run it after changing a dependency. Pass --upgrade for newer versions.
set -euo pipefail
. "$(dirname "$0")/lib.sh"

python=$(find_python)
[ -x build/lock/bin/uv ] || { "$python" -m venv build/lock && build/lock/bin/pip install --quiet 'uv>=0.9'; }
compile() { # OUTPUT ARGUMENT...
  local output=$1
  shift
  say "resolving $output"
  build/lock/bin/uv pip compile --quiet --universal --python-version "${FLOOR:-3.11}" --generate-hashes --no-annotate \
    --custom-compile-command scripts/lock.sh --output-file "$output" "$@"
}
# Quix Streams has the tightest upper bounds and is installed beside the other sets, so it goes first.
compile requirements/streams.lock --group streams "$@"
compile requirements/dev.lock pyproject.toml --extra dev --constraint requirements/streams.lock \
  --constraint requirements/constraints.txt "$@"
compile requirements/run.lock pyproject.toml --constraint requirements/dev.lock
# kio requires crc32c (LGPL) for its record codec, which Sprawl never imports.
compile requirements/image.lock pyproject.toml --extra operator --no-emit-package crc32c --constraint requirements/dev.lock
compile requirements/build.lock --group build --constraint requirements/dev.lock
compile requirements/dist.lock --group dist --constraint requirements/dev.lock "$@"
compile requirements/readers.lock --group readers --constraint requirements/dev.lock "$@"
FLOOR=3.12 compile requirements/django.lock --group django "$@"

# Catch large packages pulled in as transitive dependencies.
if heavy=$(grep -nE '^(pandas|scipy|pyarrow)==' requirements/*.lock); then
  die "a heavy package entered the locks: $heavy"
fi
