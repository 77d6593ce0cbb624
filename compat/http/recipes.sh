#!/bin/bash
# Runs the recipes of docs/guides/ci.md under models of their runners: recipes.sh SERVER_BIN.
set -euo pipefail
# shellcheck source=compat/http/lib.sh
. "$(dirname "$0")/lib.sh"
supervise 90 600 "$@"

install_yaml() {
  python3 -m venv "$work/yaml"
  "$work/yaml/bin/pip" install --quiet PyYAML==6.0.5
}

when_changed "$work/yaml/.installed" "$0" -- install_yaml
PATH=$work/yaml/bin:$PATH
run_suite recipes
