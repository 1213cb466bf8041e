#!/usr/bin/env bash
# Provides the Kubernetes control plane, etcd, kubectl and Helm for tests.
#   scripts/kubernetes.sh find     print the directory of the programs
#   scripts/kubernetes.sh install  like find, but install them with micromamba if needed
# KUBERNETES_BIN selects a directory that already has them.
set -euo pipefail
. "$(dirname "$0")/lib.sh"

VERSION=1.34.3
PREFIX=${XDG_CACHE_HOME:-$HOME/.cache}/sprawl/kubernetes-$VERSION
bin=${KUBERNETES_BIN:-$PREFIX/bin}

is_complete() {
  for program in etcd kube-apiserver kube-controller-manager kube-scheduler kubectl helm; do
    [ -x "$bin/$program" ] || return 1
  done
}

[[ ${1:-} =~ ^(find|install)$ ]] || die "usage: scripts/kubernetes.sh find | install"
if [ "$1" = install ] && [ -z "${KUBERNETES_BIN:-}" ] && ! is_complete; then
  command -v micromamba >/dev/null || die "install micromamba, or set KUBERNETES_BIN"
  micromamba create --quiet --yes --prefix "$PREFIX" --override-channels --channel conda-forge \
    "kubernetes-server=$VERSION" "kubernetes-client=$VERSION" etcd=3.4.16 kubernetes-helm=4.2.0 >&2
fi
is_complete || die "$program is not in $bin"
echo "$bin"
