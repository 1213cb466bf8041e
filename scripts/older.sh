#!/usr/bin/env bash
# Builds REVISION in build/older for mixed-version cluster tests and prints its directory. Reuses
# .venv and the build cache.
set -euo pipefail
. "$(dirname "$0")/lib.sh"
revision=$(git rev-parse --verify "$1^{commit}")
folder=$PWD/build/older/${revision:0:8}
python=$PWD/$VENV/bin/python
if [ ! -e "$folder/built" ]; then
  say "building $revision"
  rm -rf "$folder"
  mkdir -p "$folder"
  # Reset modification times, or cargo could reuse another revision's cached build.
  git archive "$revision" | tar -x -m -C "$folder"
  (cd "$folder" && "$python" setup.py --quiet build_ext --inplace) >&2
  touch "$folder/built"
fi
echo "$folder"
