# Shared shell helpers: changes to the repository root and defines logging and toolchain checks. A
# failed check prints install commands.
cd "$(dirname "${BASH_SOURCE[0]}")/.." || exit 1

PYTHON_FLOOR=11 # of Python 3
RUST_FLOOR=85   # of Rust 1
VENV=.venv
# One cache for builds, checks, wheels and isolated builds alike.
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$PWD/build/cargo}

say() { printf '\033[2m==\033[0m %s\n' "$*" >&2; }
[ -t 2 ] || say() { printf '== %s\n' "$*" >&2; }

die() {
  printf '%s\n' "$@" >&2
  exit 1
}

# Runs pytest on WORKERS processes. Tests often wait for nodes, so the default is two per CPU, at most 16.
parallel_pytest() { # OPTION...
  local workers=$((2 * $(getconf _NPROCESSORS_ONLN)))
  # Without cached bytecode, every worker would compile every test module.
  env -u PYTHONDONTWRITEBYTECODE "$VENV/bin/python" -m pytest \
    --numprocesses "${WORKERS:-$((workers < 16 ? workers : 16))}" --dist worksteal "$@"
}

# Fault tests keep their nodes busy. With two per CPU, the nodes miss heartbeats and elect without end.
fault_pytest() { WORKERS=${WORKERS:-$(getconf _NPROCESSORS_ONLN)} parallel_pytest "$@"; }

# Builds MinIO and the JavaScript client. If one cannot be built, pytest lists the tests that it skipped.
build_test_programs() {
  scripts/minio.sh build >/dev/null || true
  if command -v npm >/dev/null; then scripts/javascript.sh build || true; fi
}

# Prints the newest usable Python, or exits with install instructions. Runs each candidate because
# version managers leave broken shims on PATH.
find_python() {
  local candidate
  for candidate in ${PYTHON:-python3.14 python3.13 python3.12 python3.11 python3}; do
    if "$candidate" -c "import sys; sys.exit(not (sys.version_info[:2] >= (3, $PYTHON_FLOOR)))" 2>/dev/null; then
      echo "$candidate"
      return
    fi
  done
  die "Sprawl needs Python >= 3.$PYTHON_FLOOR, and none of ${PYTHON:-python3.14 … python3} is one. Install it:" \
    "  Debian, Ubuntu:  sudo apt install python3 python3-venv python3-dev" \
    "  Fedora:          sudo dnf install python3 python3-devel" \
    "  Arch:            sudo pacman -S python" \
    "  macOS:           brew install python"
}

# Exits with install instructions if PYTHON lacks venv support or headers.
require_python_parts() { # PYTHON
  "$1" -c 'import venv, ensurepip' 2>/dev/null || die \
    "$1 cannot make virtual environments (its venv or ensurepip module is a package of its own). Install it:" \
    "  Debian, Ubuntu:  sudo apt install python3-venv"
  require_python_headers "$1"
}

require_python_headers() { # PYTHON
  "$1" -c 'import pathlib, sysconfig as s
raise SystemExit(not pathlib.Path(s.get_path("include"), "Python.h").exists())' || die \
    "$1 has no header files (Python.h), which the compiled parts need. Install them:" \
    "  Debian, Ubuntu:  sudo apt install python3-dev" \
    "  Fedora:          sudo dnf install python3-devel"
}

require_compiler() {
  command -v "${CC:-cc}" >/dev/null || die \
    "Sprawl needs a C compiler, and ${CC:-cc} is not on PATH. Install one:" \
    "  Debian, Ubuntu:  sudo apt install gcc libc6-dev" \
    "  Fedora:          sudo dnf install gcc" \
    "  Arch:            sudo pacman -S gcc" \
    "  macOS:           xcode-select --install"
}

require_rust() {
  local found minor
  [ -z "${SPRAWL_NATIVE_PREBUILT:-}" ] || return 0
  found=$(cargo --version >/dev/null 2>&1 && rustc --version 2>/dev/null) || found="no working rustc and cargo on PATH"
  minor=$(printf '%s' "$found" | sed -n 's/^rustc 1\.\([0-9]*\)\..*/\1/p')
  [ "${minor:-0}" -ge "$RUST_FLOOR" ] || die \
    "Sprawl needs Rust >= 1.$RUST_FLOOR to build its native part ($found). Install it:" \
    "  Debian 12:       sudo apt install rustc-web cargo-web" \
    "  Debian 13, Ubuntu 25.04 and up:  sudo apt install rustc cargo" \
    "  Fedora:          sudo dnf install rust cargo" \
    "  Arch:            sudo pacman -S rust" \
    "  Alpine:          sudo apk add rust cargo" \
    "  macOS:           brew install rust" \
    "  any other:       https://rustup.rs"
}
