#!/usr/bin/env bash
# Builds REVISION for mixed-version tests and prints its directory. Needs .venv. The result stays in
# the user's cache, which all checkouts share.
#
# The build is barely optimised, because these tests measure no speed. It has its own cargo cache:
# both trees have the same crates, so with a shared cache each would replace the other's output.
set -euo pipefail
. "$(dirname "$0")/lib.sh"
revision=$(git rev-parse --verify "$1^{commit}")
python=$PWD/$VENV/bin/python
abi=$("$python" -c 'import sysconfig; print(sysconfig.get_config_var("SOABI"))')
folder=${XDG_CACHE_HOME:-$HOME/.cache}/sprawl/$abi/${revision:0:8}
mkdir -p "${folder%/*}"
if command -v flock >/dev/null; then # parallel tests wait for one build
  exec 9>"$folder.lock"
  flock 9
fi
if [ ! -e "$folder/built" ]; then
  say "building $revision"
  rm -rf "$folder"
  mkdir -p "$folder"
  git archive "$revision" | tar -x -C "$folder"
  (
    cd "$folder"
    unset SPRAWL_NATIVE_PREBUILT
    export CARGO_TARGET_DIR=$folder/build/cargo SPRAWL_BUILD_PROFILE=edit CFLAGS='-O0 -g0'
    export CARGO_PROFILE_EDIT_OPT_LEVEL=1 CARGO_PROFILE_EDIT_INCREMENTAL=false CARGO_PROFILE_EDIT_LTO=off
    "$python" setup.py --quiet build_ext --inplace
    rm -rf build
    # Versions of kio name the fields of Kafka requests differently, so the release needs its own.
    sed -n '/^kio==/,/[^\\]$/p' requirements/run.lock >kio.lock
    "$python" -m pip install --disable-pip-version-check --quiet --no-deps --require-hashes \
      --target . -r kio.lock
  ) >&2
  touch "$folder/built"
fi
echo "$folder"
