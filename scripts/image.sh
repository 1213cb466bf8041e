#!/usr/bin/env bash
# Builds the image sprawl:<version> with Docker or Podman, then tests it and the Compose file.
#   SPRAWL_BUILD_PROFILE=dev  skips optimisation, to test the packaging quickly.
#   T='-k limits'             passes options to pytest.
set -euo pipefail
. "$(dirname "$0")/lib.sh"

if docker info >/dev/null 2>&1; then
  build=(docker build)
elif podman info >/dev/null 2>&1; then
  # Podman's default image format has no health check.
  build=(podman build --format docker)
else
  die "make image needs a running Docker engine or Podman (Debian, Ubuntu: sudo apt install podman)."
fi
version=$("$(find_python)" scripts/version.py)
say "building sprawl:$version with ${build[0]}"
"${build[@]}" --build-arg "PYTHON_VERSION=$PYTHON_VERSION" \
  --build-arg "SPRAWL_BUILD_PROFILE=${SPRAWL_BUILD_PROFILE:-release}" \
  --tag "sprawl:$version" --tag sprawl:latest .

scripts/setup.sh dev
# shellcheck disable=SC2086 # T holds several options
SPRAWL_TESTS=all SPRAWL_REQUIRE=all exec "$VENV/bin/python" -m pytest tests/containers ${T:-}
