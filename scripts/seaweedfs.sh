#!/usr/bin/env bash
# Provides SeaweedFS, a further S3 server for the long tier.
#   scripts/seaweedfs.sh find     print the path of its program
#   scripts/seaweedfs.sh install  like find, but install it with micromamba if needed
# Exits with 77 if SeaweedFS is unavailable.
set -euo pipefail
. "$(dirname "$0")/lib.sh"

INSTALLED=${XDG_CACHE_HOME:-$HOME/.cache}/sprawl/seaweedfs

find_program() { command -v weed || command -v "$INSTALLED/bin/weed"; }

install_program() {
  command -v micromamba >/dev/null && mkdir -p "${INSTALLED%/*}" || return 1
  micromamba create --yes --prefix "$INSTALLED" --channel conda-forge seaweedfs >"$INSTALLED.log" 2>&1 && return
  say "micromamba did not install SeaweedFS, see $INSTALLED.log"
  return 1
}

case ${1:-} in
  find) find_program && exit ;;
  install) { find_program || { install_program && find_program; }; } && exit ;;
  *) die "usage: scripts/seaweedfs.sh find | install" ;;
esac
echo "no SeaweedFS server: put weed on PATH, or install micromamba" >&2
exit 77
