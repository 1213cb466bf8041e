#!/usr/bin/env bash
# Installs OpenTofu and the Kafka provider for tests, and prints their directory.
#   scripts/opentofu.sh find      fail unless they are installed
#   scripts/opentofu.sh install   needs Go, and micromamba unless tofu is on PATH
# The directory holds bin/tofu, and a provider mirror for `tofu init -plugin-dir=DIR/providers`.
set -euo pipefail
. "$(dirname "$0")/lib.sh"

TOFU_VERSION=1.11.5
PROVIDER_VERSION=0.13.1
PROVIDER_MODULE=github.com/Mongey/terraform-provider-kafka@v$PROVIDER_VERSION
CACHE=${XDG_CACHE_HOME:-$HOME/.cache}/sprawl/opentofu-$TOFU_VERSION-kafka-$PROVIDER_VERSION
PROVIDER_DIR=$CACHE/providers/registry.opentofu.org/mongey/kafka/$PROVIDER_VERSION

has_provider() { compgen -G "$PROVIDER_DIR/*/terraform-provider-kafka" >/dev/null; }

install_tofu() {
  if command -v micromamba >/dev/null; then
    micromamba create --quiet --yes --prefix "$CACHE" --channel conda-forge "opentofu=$TOFU_VERSION" >&2
  elif command -v tofu >/dev/null; then
    mkdir -p "$CACHE/bin"
    ln -sf "$(command -v tofu)" "$CACHE/bin/tofu"
  else
    die "The OpenTofu test needs tofu or micromamba on PATH (https://opentofu.org/docs/intro/install)."
  fi
}

install_provider() {
  local source
  say "building the Kafka provider once, about two minutes"
  source=$(go mod download -json "$PROVIDER_MODULE" | sed -n 's/.*"Dir": "\(.*\)",/\1/p')
  # The module's go.sum pins its dependencies. Without optimization, the build is faster.
  CGO_ENABLED=0 go build -C "$source" -buildvcs=false -gcflags='all=-N -l -dwarf=false' -ldflags='-s -w' \
    -o "$PROVIDER_DIR/$(go env GOOS)_$(go env GOARCH)/terraform-provider-kafka"
}

case ${1:-} in
  find) [ -x "$CACHE/bin/tofu" ] && has_provider || exit 77 ;;
  install)
    [ -x "$CACHE/bin/tofu" ] || install_tofu
    has_provider || install_provider
    ;;
  *) die "usage: scripts/opentofu.sh find | install" ;;
esac
echo "$CACHE"
