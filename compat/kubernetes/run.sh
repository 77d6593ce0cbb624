#!/bin/bash
# Runs a real kube-apiserver on three servers: run.sh PROGRAM, where PROGRAM is lockkeeper or etcd.
#
# Uses kube-apiserver from PATH, or else installs it from conda-forge with micromamba. All processes
# run in a new network namespace, which requires root or unprivileged user namespaces.
set -euo pipefail
here=$(realpath "$(dirname "$0")")
# shellcheck source=scripts/checks.sh
. "$here/../../scripts/checks.sh"
supervise 8 1200 "$@"
program=$(realpath "$(command -v "${1:?usage: run.sh PROGRAM}")")
version=${KUBERNETES_VERSION:-1.34}

require() {
  command -v "$1" > /dev/null || { echo "$1 is missing: ${2:-install it}" >&2; exit 1; }
}
for tool in ip openssl python3 unshare; do require $tool; done

if ! command -v kube-apiserver > /dev/null; then
  prefix=$(realpath -m "${CARGO_TARGET_DIR:-$here/../../target}/kubernetes-$version")
  if [ ! -x "$prefix/bin/kube-apiserver" ]; then
    require micromamba "install it, or add kube-apiserver to PATH"
    micromamba create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge \
      "kubernetes-server=$version"
  fi
  PATH=$PATH:$prefix/bin
fi
kube-apiserver --version

isolate=(unshare --net)
[ "$(id -u)" = 0 ] || isolate+=(--map-root-user)
exec "${isolate[@]}" "$here/namespace.sh" python3 -B -u "$here/checks.py" "$program"
