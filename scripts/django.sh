#!/usr/bin/env bash
# Installs requirements/django.lock for the tests of the Django recipes, and prints the directory of
# its programs. Django 6 needs Python 3.12, so it has an environment of its own.
#   scripts/django.sh find      fail unless it is installed
#   scripts/django.sh install   needs micromamba, or Python 3.12 or later on PATH
set -euo pipefail
. "$(dirname "$0")/lib.sh"

LOCK=requirements/django.lock
CACHE=${XDG_CACHE_HOME:-$HOME/.cache}/sprawl/django-$(cksum <"$LOCK" | cut -d ' ' -f 1)

install() {
  local python
  rm -rf "$CACHE"
  if command -v micromamba >/dev/null; then
    micromamba create --quiet --yes --prefix "$CACHE" --channel conda-forge python=3.12 pip
  else
    python=$(PYTHON='python3.14 python3.13 python3.12' PYTHON_FLOOR=12 find_python)
    "$python" -m venv "$CACHE"
  fi
  "$CACHE/bin/python" -m pip install --disable-pip-version-check --quiet --no-deps --require-hashes -r "$LOCK"
  touch "$CACHE/installed"
}

case ${1:-} in
  find) [ -e "$CACHE/installed" ] || exit 77 ;;
  install) [ -e "$CACHE/installed" ] || install >&2 ;;
  *) die "usage: scripts/django.sh find | install" ;;
esac
echo "$CACHE/bin"
