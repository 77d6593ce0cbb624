#!/bin/bash
# Installs the packaged chart on a real Kubernetes control plane, and runs its pods in network
# namespaces through the procedures of docs/operations/kubernetes.md. Requires root.
#
# Usage: test.sh BINARY
set -euo pipefail
[ $# = 1 ] || { echo "usage: $0 BINARY" >&2; exit 64; }
here=$(realpath "$(dirname "$0")")
# shellcheck source=scripts/checks.sh
. "$here/../../scripts/checks.sh"
supervise 18 1500 "$@"
# shellcheck source=packaging/helm/tools.sh
. "$here/tools.sh"

require_root
for tool in curl ip nsenter openssl python3 setpriv unshare; do
  command -v $tool > /dev/null || die "$tool is missing: install it"
done
for tool in kube-apiserver kube-controller-manager kube-scheduler; do
  use_tool $tool kubernetes-server "${KUBERNETES_VERSION:-1.34}"
done
use_tool kubectl kubernetes-client "${KUBERNETES_VERSION:-1.34}"

export PYTHONPATH=$repository/compat/kubernetes
exec unshare --net --pid --fork --mount-proc --kill-child "$PYTHONPATH/namespace.sh" \
  python3 -B -u "$here/tests/main.py" "$(realpath "$1")"
