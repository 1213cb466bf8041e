#!/usr/bin/env bash
# Provides the PostgreSQL server for tests.
#   scripts/postgresql.sh find     print the directory of its programs
#   scripts/postgresql.sh install  like find, but install it with micromamba if needed
# Exits with 77 if PostgreSQL is unavailable.
set -euo pipefail
. "$(dirname "$0")/lib.sh"

CACHE=${XDG_CACHE_HOME:-$HOME/.cache}/sprawl
# PostgreSQL does not run as root, and another user cannot enter root's home.
[ "$(id -u)" != 0 ] || CACHE=/var/cache/sprawl
INSTALLED=$CACHE/postgresql

find_programs() {
  local path
  # Debian installs the server outside PATH.
  for path in /usr/lib/postgresql/*/bin/initdb "$(command -v initdb || true)" "$INSTALLED/bin/initdb"; do
    if "$path" --version >/dev/null 2>&1; then
      dirname "$(realpath "$path")"
      return
    fi
  done
  return 1
}

install_programs() {
  command -v micromamba >/dev/null && mkdir -p "$CACHE" || return 1
  micromamba create --yes --prefix "$INSTALLED" --channel conda-forge postgresql >"$INSTALLED.log" 2>&1 && return
  say "micromamba did not install PostgreSQL, see $INSTALLED.log"
  return 1
}

case ${1:-} in
  find) find_programs && exit ;;
  install) { find_programs || { install_programs && find_programs; }; } && exit ;;
  *) die "usage: scripts/postgresql.sh find | install" ;;
esac
echo "no PostgreSQL server: install it (Debian: apt install postgresql), or install micromamba" >&2
exit 77
