# shellcheck shell=bash
# Tool setup for the scripts in this directory.

# shellcheck source=packaging/common.sh
. "$(dirname "${BASH_SOURCE[0]}")/../common.sh"
chart=$repository/packaging/helm/lockkeeper

# use_tool PROGRAM PACKAGE VERSION: installs PACKAGE from conda-forge unless PROGRAM is on PATH.
use_tool() {
  local prefix
  command -v "$1" > /dev/null && return
  prefix=$(conda_prefix "$2" "$3") || exit
  PATH=$prefix/bin:$PATH
}

lint_chart() {
  local values
  for values in insecure=true tls.secretName=tls tls.secretName=tls,tls.peerName=peer; do
    helm lint --quiet --strict "$chart" --set "image.repository=lockkeeper,$values"
  done
}

use_tool helm kubernetes-helm 4
