#!/bin/bash
# Lints the Helm chart, and packages it as OUT_DIR/lockkeeper-VERSION.tgz.
#
# Usage: package.sh OUT_DIR
set -euo pipefail
[ $# = 1 ] || { echo "usage: $0 OUT_DIR" >&2; exit 64; }
# shellcheck source=packaging/helm/tools.sh
. "$(dirname "$0")/tools.sh"

version=$(sed -n '/^\[workspace.package\]/,/^\[/s/^version = "\(.*\)"/\1/p' \
  "$repository/Cargo.toml")
for field in version appVersion; do
  grep -qxF "$field: $version" "$chart/Chart.yaml" ||
    die "set $field in $chart/Chart.yaml to $version, the version in Cargo.toml"
done
lint_chart

copy=$(mktemp -d)
trap 'rm -rf "$copy"' EXIT
cp -R "$chart/." "$repository"/LICENSE-* "$copy"
helm package "$copy" --destination "$1"
