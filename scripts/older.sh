#!/usr/bin/env bash
# Builds REVISION in build/older for mixed-version tests and prints its directory. Needs .venv.
#
# The build is barely optimised, because these tests measure no speed. It has its own cargo cache:
# both trees have the same crates, so with a shared cache each would replace the other's output.
set -euo pipefail
. "$(dirname "$0")/lib.sh"
revision=$(git rev-parse --verify "$1^{commit}")
folder=$PWD/build/older/${revision:0:8}
python=$PWD/$VENV/bin/python
if [ ! -e "$folder/built" ]; then
  say "building $revision"
  rm -rf "$folder"
  mkdir -p "$folder"
  git archive "$revision" | tar -x -C "$folder"
  (
    cd "$folder"
    unset SPRAWL_NATIVE_PREBUILT
    export CARGO_TARGET_DIR=$folder/build/cargo SPRAWL_BUILD_PROFILE=edit CFLAGS=-O0
    export CARGO_PROFILE_EDIT_OPT_LEVEL=1 CARGO_PROFILE_EDIT_INCREMENTAL=false
    "$python" setup.py --quiet build_ext --inplace
    rm -rf build
  ) >&2
  touch "$folder/built"
fi
echo "$folder"
