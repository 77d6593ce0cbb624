#!/bin/bash
# Builds the clients and their agents, and runs the conformance tests whose names start with TEST,
# such as `locks` or `once::inputs`.
#
#   run.sh [TEST...]
set -euo pipefail
cd "$(dirname "$0")/../.."

[ $# -gt 0 ] || set -- ''
export CONFORMANCE_ALL_PAIRS=1
exec clients/conformance/env.sh \
  cargo test --workspace --locked --quiet --test nemesis -- "${@/#/conformance::}"
