#!/usr/bin/env bash
# Builds another REVISION of this repository in build/older, for tests of clusters whose nodes are not all of one version, and prints its
# folder. It runs with the packages of .venv, and takes from the cache of builds what has not changed.
set -euo pipefail
. "$(dirname "$0")/lib.sh"
revision=$(git rev-parse --verify "$1^{commit}")
folder=$PWD/build/older/${revision:0:8}
python=$PWD/$VENV/bin/python
if [ ! -e "$folder/built" ]; then
  say "building $revision"
  rm -rf "$folder"
  mkdir -p "$folder"
  # With the times of the revision the cache would take its sources for those of another one that it has built.
  git archive "$revision" | tar -x -m -C "$folder"
  (cd "$folder" && "$python" setup.py --quiet build_ext --inplace) >&2
  touch "$folder/built"
fi
echo "$folder"
