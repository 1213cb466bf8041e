#!/usr/bin/env bash
# Installs dependencies into .venv and builds the extensions, skipping unchanged steps.
#   scripts/setup.sh run    runtime and build dependencies
#   scripts/setup.sh dev    also test and lint dependencies
# Stamps in .venv hold content hashes of the lock files and extension sources, so a changed
# modification time alone triggers no rebuild.
set -euo pipefail
. "$(dirname "$0")/lib.sh"

set_name=${1:-run}
locks=requirements/$set_name.lock
build_log=build/extensions.log

step() { say "$(printf '%d:%02d' $((SECONDS / 60)) $((SECONDS % 60))) $1"; }

if ! is_project_python "$VENV/bin/python"; then
  python=$(find_python)
  require_python_headers "$python"
  require_compiler
  require_rust
  step "creating $VENV with $("$python" --version)"
  # The build repeats a failed download, and reports its error.
  { cargo fetch --locked --manifest-path native/Cargo.toml --target "$(rustc --print host-tuple)" || true; } >/dev/null 2>&1 |
    create_venv "$VENV"
fi

# The dev set includes the run set, so `make run` after `make test` installs nothing.
hash_of() { "$VENV/bin/python" -I -S scripts/stamp.py "$@"; }
run_stamp=$(hash_of requirements/run.lock requirements/build.lock)
dev_stamp=$(hash_of requirements/dev.lock)
installed=$(cat "$VENV/installed.stamp" 2>/dev/null || true)
wanted=$run_stamp
[ "$set_name" = run ] || wanted="$run_stamp $dev_stamp"
case "$installed" in
"$wanted" | "$wanted "*) lacks_packages= ;;
*) lacks_packages=yes ;;
esac

export SPRAWL_BUILD_PROFILE=${SPRAWL_BUILD_PROFILE:-local}
built="$SPRAWL_BUILD_PROFILE $(hash_of setup.py pyproject.toml native sprawl/_hot sprawl/util/step_log.py)"
extensions_present() { ls sprawl/_native.*.so >/dev/null 2>&1 && [ -x "$VENV/bin/sprawl" ]; }
lacks_build=
if [ "$built" != "$(cat "$VENV/built.stamp" 2>/dev/null || true)" ] || ! extensions_present; then
  require_compiler
  require_rust
  lacks_build=yes
fi

install() { # LOCK
  local output
  output=$("$VENV/bin/python" -m pip install --disable-pip-version-check --no-deps --require-hashes --quiet -r "$1" 2>&1) ||
    die "$output" "pip could not install $1"
}
install_packages() {
  [ -n "$lacks_packages" ] || return 0
  step "installing the packages in $locks"
  install "$locks"
  echo "$wanted" >"$VENV/installed.stamp"
}
report_build_steps() { # reads the output of the build
  local line
  while IFS= read -r line; do
    case $line in
    *Blocking*"waiting for file lock on"*directory*) step "waiting for another cargo process" ;;
    *Compiling*" sprawl-storage "*) step "compiling the engine" ;;
    *Compiling*" sprawl-native "*) step "compiling the Python bindings" ;;
    esac
  done
}
build_extensions() {
  [ -n "$lacks_build" ] || return 0
  step "compiling the Cython modules and Rust dependencies (profile $SPRAWL_BUILD_PROFILE; output in $build_log)"
  mkdir -p build
  "$VENV/bin/python" setup.py --quiet build_ext --inplace 2>&1 | tee "$build_log" | report_build_steps ||
    die "$(cat "$build_log")" "the extensions could not be built"
}

if [ -n "$lacks_packages" ]; then
  step "installing the build tools"
  install requirements/build.lock
fi
# Run both concurrently. A pipeline delivers Ctrl-C to both and waits for both.
install_packages >&2 | build_extensions

if [ -n "$lacks_build" ]; then
  step "installing sprawl and sprawlctl into $VENV/bin"
  # Install metadata and entry points, reusing the extensions just built.
  native=$("$VENV/bin/python" -c 'import sysconfig; print("sprawl/_native" + sysconfig.get_config_var("EXT_SUFFIX"))')
  SPRAWL_NATIVE_PREBUILT=$native "$VENV/bin/python" -m pip install --disable-pip-version-check --quiet \
    --no-deps --no-build-isolation --editable .
  echo "$built" >"$VENV/built.stamp"
fi

# Precompiling halves startup time, even if Python cannot write bytecode at run time.
"$VENV/bin/python" -m compileall -q sprawl
