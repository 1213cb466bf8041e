#!/usr/bin/env bash
# Builds the release artifacts in dist/: the sdists, the client wheel, and the node's manylinux wheel
# for the Python in .python-version. Each wheel is built from its sdist. The node's wheel
# reaches dist/ only after it passes auditwheel and runs the quick start without a compiler.
#
# zig compiles the C code and links against an old glibc, so no container is needed.
#   PYTHON=/opt/arm64/bin/python3  selects the interpreter. For an emulated interpreter of another
#                                  architecture, the wheel is cross-compiled.
#   SPRAWL_BUILD_PROFILE=dev       skips optimisation, to test the packaging quickly.
set -euo pipefail
shopt -s nullglob
. "$(dirname "$0")/lib.sh"

GLIBC=2.28 # The wheels of onnxruntime and numpy need the same version.
MANYLINUX=manylinux_${GLIBC/./_}
root=$PWD
work=$root/build/dist
tools=$work/tools/bin
directory=$work/wheels
# zig's wrappers change the fingerprints of crates, so these builds have their own cache.
export CARGO_TARGET_DIR=$work/cargo

install_tools() {
  # The tools run on this machine's CPU, even if PYTHON is emulated.
  is_project_python "$tools/python" || PYTHON=$tools_python create_venv "$work/tools"
  "$tools/python" -m pip install --quiet --disable-pip-version-check --no-compile --no-deps \
    --require-hashes -r requirements/dist.lock
}

uv() { "$tools/uv" --quiet --no-python-downloads "$@"; }

# Builds a distribution, and shows the long output of setuptools only on failure.
build() { # UV_BUILD_ARGUMENT...
  "$tools/uv" build --no-python-downloads --no-build-isolation --no-create-gitignore "$@" >"$work/build.log" 2>&1 ||
    die "$(tail -n 60 "$work/build.log")" "The build failed. Its full output is in $work/build.log."
}

# Builds the node's wheel in $directory from the unpacked sdist.
build_node_wheel() {
  local headers cc cflags=-g0
  local maturin_args="--zig --compatibility $MANYLINUX --target $arch-unknown-linux-gnu"
  # When cross-compiling, maturin takes the Python version from the interpreter's name.
  [ "$arch" = "$(uname -m)" ] || maturin_args+=" --interpreter python$PYTHON_VERSION"
  uv venv --python "$python" "$directory/build-env"
  uv pip install --python "$directory/build-env" --constraint requirements/build.lock setuptools cython
  # Debian keeps the real pyconfig.h in a sibling of Python's include directory.
  headers=$("$python" -c 'import sysconfig; print(sysconfig.get_path("include"))')
  # Flags for the Cython modules are part of CC, because CFLAGS also applies to the C code of crates.
  printf -v cc '%q ' "$zig" cc -target "$arch-linux-gnu.$GLIBC" -I "$headers" -idirafter "${headers%/*}" \
    -DNDEBUG -fwrapv -fstack-protector-strong -fno-sanitize=undefined
  [ "${SPRAWL_BUILD_PROFILE:-}" != dev ] || cflags+=" -O0"
  PATH=$tools:$PATH CC=$cc LDSHARED="$cc -shared" CFLAGS=$cflags CARGO_ZIGBUILD_ZIG_PATH=$zig \
    SPRAWL_MATURIN_ARGS=$maturin_args \
    build --wheel --python "$directory/build-env" --out-dir "$directory" \
    --config-setting="--build-option=--plat-name=${MANYLINUX}_$arch" "$work/source"
}

# Installs WHEEL without compiling any dependency, and runs the quick start with no compiler on PATH.
test_node_wheel() { # WHEEL
  local wheel=$1 program
  local install=(uv pip install --python "$directory/env" --python-platform "$arch-$MANYLINUX" --only-binary :all:)
  uv venv --python "$python" "$directory/env"
  # pysyncobj is pure Python, but publishes only an sdist.
  "${install[@]}" --no-binary pysyncobj --require-hashes -r requirements/run.lock
  "${install[@]}" --no-index "$wheel"
  say "installed size: $(du -sm "$directory/env/lib" | cut -f1) MB"
  mkdir "$directory/path" "$directory/home"
  for program in bash curl sleep; do ln -s "$(type -P "$program")" "$directory/path"; done
  (cd "$directory/home" && env -i HOME="$PWD" PATH="$directory/path" "$root/scripts/smoke.sh" "$directory/env/bin")
}

[ "$(uname -s)" = Linux ] || die "make dist builds Linux wheels and needs Linux. For a wheel for this machine, run: pip wheel --no-deps ."
[ -z "${SPRAWL_NATIVE_PREBUILT:-}" ] || die "make dist must link the native extension itself. Unset SPRAWL_NATIVE_PREBUILT."
command -v curl >/dev/null || die "make dist tests the wheels with curl, which is not on PATH."
require_compiler
require_rust
python=$(find_python)
require_python_headers "$python"
arch=$("$python" -c 'import os; print(os.uname().machine)')
tools_python=$python
[ "$arch" = "$(uname -m)" ] || tools_python=$(PYTHON='' find_python)

say "installing requirements/dist.lock"
install_tools
zig=$("$tools/python" -c 'import ziglang; print(ziglang.__path__[0])')/zig
"$tools/python" scripts/notices.py --check
rm -rf dist "$work/source" "$directory"

say "building the client's sdist and wheel"
build --python "$tools/python" --out-dir dist clients/python
"$tools/python" scripts/wheel_contents.py dist/sprawl_client-*.whl

say "building the node's sdist"
build --sdist --python "$tools/python" --out-dir dist .
# The path and the modification times stay the same between runs, so cargo's cache stays valid.
mkdir -p "$work/source/build"
tar -xzf dist/sprawl_node-*.tar.gz -C "$work/source" --strip-components=1
# Reuse the C files that Cython generated during the sdist build.
cp -a build/cython "$work/source/build"

say "building the node's wheel for Python $PYTHON_VERSION on $arch (profile ${SPRAWL_BUILD_PROFILE:-release})"
build_node_wheel
wheel=$(echo "$directory"/*.whl)
"$tools/python" scripts/wheel_contents.py "$wheel"
"$tools/python" scripts/wheel_symbols.py "$wheel"
test_node_wheel "$wheel"
cp "$wheel" dist
ls -l dist
